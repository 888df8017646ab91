"""Packaging of diloco_jax."""

import pathlib
import re

import setuptools
from setuptools.command import build_py

ROOT = pathlib.Path(__file__).parent
TEXT = (ROOT / 'diloco_jax' / 'version.py').read_text(encoding='utf-8')
VERSION = re.search(r"^__version__ = '([^']+)'$", TEXT, re.MULTILINE).group(1)
README = ROOT / 'README.md'

FINDER = '''\
"""Finds the editable diloco_jax, unless sys.path has a real package of that name."""

from importlib.machinery import PathFinder
import sys


class Finder:
  @staticmethod
  def find_spec(name, path=None, target=None):
    if name != 'diloco_jax':
      return None
    found = PathFinder.find_spec(name)
    if found is not None and found.origin is None:  # A namespace package.
      return PathFinder.find_spec(name, [{root!r}])
    return None


sys.meta_path.insert(sys.meta_path.index(PathFinder), Finder)
'''


class BuildPy(build_py.build_py):
  """Lets a script beside the clone import an editable installation.

  Python asks setuptools' finder last, after it has taken the clone's own folder
  for an empty namespace package. Putting the clone on sys.path would cure that,
  but would also expose `tests`, `experiments` and `docs` to every program.
  """

  def run(self):
    """Adds a finder to an editable wheel, and nothing to any other."""
    super().run()
    if self.editable_mode:
      wheel = pathlib.Path(self.get_finalized_command('install').install_lib)
      name = '_diloco_jax_editable'
      finder = FINDER.format(root=str(ROOT.resolve()))
      (wheel / f'{name}.py').write_text(finder, encoding='utf-8')
      (wheel / f'{name}.pth').write_text(f'import {name}\n', encoding='utf-8')


setuptools.setup(
  name='diloco_jax',
  version=VERSION,
  description=(
    'Decoupled DiLoCo and its family in JAX: train one model on many islands'
    ' of accelerators that fail, stall and sit far apart.'
  ),
  long_description=README.read_text(encoding='utf-8'),
  long_description_content_type='text/markdown',
  license='Apache-2.0',
  packages=setuptools.find_packages(include=['diloco_jax', 'diloco_jax.*']),
  package_data={
    '': ['**/*.css', '**/*.html', '**/*.js', '**/*.yml', 'py.typed'],
    'diloco_jax.launch': ['constraints.txt'],
  },
  entry_points={'console_scripts': ['diloco-jax = diloco_jax.main:run']},
  cmdclass={'build_py': BuildPy},
  # Colab has 3.13. Grain and Ray have no wheels for 3.15 yet.
  python_requires='>=3.13',
  install_requires=[
    'absl-py>=2.1',
    'backports.zstd>=1.0; python_version < "3.14"',
    'cryptography>=42',
    'etils[epath]>=1.9',
    'flax>=0.12.13',
    'fsspec>=2024.6',
    'grain>=0.2.10',
    'grpcio>=1.66',
    # Colab has 0.11.1. Flax uses private parts of JAX but sets no upper bound
    # on it; see CONTRIBUTING.md to raise this one.
    'jax>=0.11.1,<0.12.3',
    'jinja2>=3.1.6',  # Earlier sandboxes can be escaped.
    'matplotlib>=3.8',
    'ml_collections>=1.0',
    'numpy>=2.1',
    'optax>=0.2.7',
    # storage/arrays.py reads Orbax's private metadata file.
    'orbax-checkpoint>=0.11.30,<0.13',
    'prometheus_client>=0.17',
    'psutil>=5.9.5',  # Colab has imported this version before the first cell.
    'pyarrow>=17',
    'pyyaml>=6',
    'rich>=13',
    'tensorstore>=0.1.74',
    'threadpoolctl>=3.5',
    'xxhash>=3.4',
  ],
  extras_require={
    'test': [
      'flask',  # for moto's server
      'flask-cors',
      'gcp-storage-emulator',
      'gcsfs',  # as in `gcs`
      'huggingface_hub>=1.0',  # as in `hf`
      'hypothesis>=6.100',
      'ipykernel',  # the notebooks are run as they are
      'moto[s3]>=5',
      'mypy>=1.11',
      'nbclient',
      'nbformat',
      'packaging',
      'portpicker',
      'pytest>=8',
      'pytest-timeout>=2.3',
      'pytest-xdist>=3.6',
      'ruff>=0.17,<0.18',  # a formatter: its output is part of the style
      's3fs>=2024.6',  # as in `s3`
      'safetensors>=0.6',  # as in `hf`
      'scikit-learn',  # as in `vision`
      'sentencepiece',  # as in `text`
      'setuptools>=70.1',  # a test builds the wheel offline
      'tensorboardX>=2.6',  # the reference for event files
      'tokenizers>=0.20,<1',
      'transformers>=5',  # as in `hf`
      'wandb>=0.19',  # as in `wandb`
    ],
    'colab': ['ipykernel', 'nbclient', 'nbformat'],
    'docs': [
      'myst-parser>=5',
      'sphinx>=9',
      'sphinx-book-theme>=1.4',
      'sphinx-copybutton',
    ],
    'tpu': ['jax[tpu]'],
    # 1.0 is another library under the same name: no training, other calls.
    'text': ['sentencepiece', 'tokenizers>=0.20,<1'],
    'hf': [
      'datasets',
      'huggingface_hub>=1.0',
      'protobuf',  # With sentencepiece, it converts a tokenizer.model.
      'safetensors>=0.6',
      'sentencepiece',
      'tokenizers>=0.20,<1',
      'transformers>=5',  # It reads tokenizer folders, and needs no PyTorch.
    ],
    # The slow tests compare exported models with these implementations.
    'reference': ['lm_eval', 'peft', 'torch', 'transformers>=5'],
    'gcs': ['gcsfs'],
    's3': ['s3fs>=2024.6'],  # A new fsspec would otherwise get a very old one.
    'tfds': ['tensorflow-datasets'],
    'cuda': ['jax[cuda13]'],
    'cuda12': ['jax[cuda12]'],  # for older drivers and GPUs, and for Colab
    'vision': ['scikit-learn'],
    'ray': ['ray'],
    'wandb': ['wandb>=0.19'],
  },
  classifiers=[
    'Intended Audience :: Science/Research',
    'License :: OSI Approved :: Apache Software License',
    'Programming Language :: Python :: 3',
    'Programming Language :: Python :: 3.13',
    'Programming Language :: Python :: 3.14',
    'Topic :: Scientific/Engineering :: Artificial Intelligence',
  ],
)
