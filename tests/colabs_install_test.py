"""The notebooks' install cell, run in an empty folder and environment."""

import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import sysconfig
import venv

from packaging.requirements import Requirement
import pytest

import diloco_jax
from tests.launch import dependencies_test

ROOT = pathlib.Path(__file__).parents[1]
WHEEL = f'diloco_jax-{diloco_jax.__version__}-py3-none-any.whl'
# Records its arguments, installs diloco_jax and upgrades a package `old`.
PIP = """
import json, os, pathlib, sys
site = pathlib.Path(__file__).parents[1]
(site / 'arguments.json').write_text(json.dumps(sys.argv[1:]))
if 'PIP_FAILS' in os.environ:
  sys.exit('no such repository')
(site / 'old-1.dist-info/METADATA').write_text('Name: old\\nVersion: 2')
(site / 'diloco_jax-1.dist-info').mkdir()
(site / 'diloco_jax-1.dist-info/METADATA').write_text('Name: diloco_jax\\nVersion: 1')
"""


def install_cell(name='quickstart.ipynb'):
  cells = json.loads((ROOT / 'colabs' / name).read_text('utf-8'))['cells']
  return ''.join(next(x for x in cells if x['cell_type'] == 'code')['source'])


def write(path, text=''):
  path.parent.mkdir(parents=True, exist_ok=True)
  path.write_text(text, 'utf-8')
  return path


class Runtime:
  """A new virtual environment, and an empty folder to run the cell in."""

  def __init__(self, root, with_pip=False):
    self.root, self.folder = root, root / 'my content'
    self.folder.mkdir()
    prefix = root / 'env'
    venv.create(prefix, symlinks=True, with_pip=with_pip)
    self.python = prefix / 'bin/python'
    self.site = pathlib.Path(
      sysconfig.get_path('purelib', 'venv', {'base': str(prefix)})
    )
    self.environ = dict(os.environ)
    self.environ.pop('PYTHONPATH', None)
    self.environ.pop('TPU_ACCELERATOR_TYPE', None)
    self.environ['PATH'] = f'{prefix / "bin"}{os.pathsep}{os.environ["PATH"]}'
    self.set_nvidia_smi(exit_code=9)

  def set_nvidia_smi(self, exit_code):
    script = f'#!/bin/sh\nexit {exit_code}\n'
    write(self.python.with_name('nvidia-smi'), script).chmod(0o755)

  def add(self, name):
    write(self.site / f'{name}.py')
    info = self.site / f'{name}-1.dist-info'
    write(info / 'METADATA', f'Name: {name}\nVersion: 1')
    write(info / 'top_level.txt', name)

  def run(self, source='', before='', after=''):
    cell = install_cell().replace("SOURCE = ''", f'SOURCE = {source!r}')
    cell = cell.replace("'/dev", f"'{self.root}/dev")  # Not this host's chips.
    done = subprocess.run(
      [self.python, '-c', f'{before}\n{cell}\n{after}'],
      cwd=self.folder,
      env=self.environ,
      capture_output=True,
      text=True,
      check=False,
    )
    return done.returncode, done.stdout + done.stderr

  def requirement(self, source=''):
    """Runs the cell, and returns what the stand-in pip was asked for."""
    code, output = self.run(source)
    assert code == 0, output
    assert 'No restart is needed' in output
    words = json.loads((self.site / 'arguments.json').read_text('utf-8'))
    (package,) = map(Requirement, words[2:])
    assert words[:2] == ['install', '--quiet']
    assert package.extras <= set(dependencies_test.declared()['extras_require'])
    assert (package.name, package.marker) == ('diloco_jax', None)
    return package


@pytest.fixture
def runtime(tmp_path):
  runtime = Runtime(tmp_path.resolve())
  write(runtime.site / 'pip/__main__.py', PIP)
  runtime.add('old')
  return runtime


def test_the_notebooks_differ_only_in_their_extras():
  cells = {
    re.sub(r"\['colab', '(vision|hf)'\]", "['colab']", install_cell(x.name))
    for x in (ROOT / 'colabs').glob('*.ipynb')
  }
  assert len(cells) == 1


@pytest.mark.parametrize(
  ('source', 'url'),
  [
    ('https://host.invalid/a.git@v1', 'git+https://host.invalid/a.git@v1'),
    (' git+ssh://git@host.invalid/a ', 'git+ssh://git@host.invalid/a'),
    (f'https://host.invalid/{WHEEL}', f'https://host.invalid/{WHEEL}'),
    ('file:///a ; $b --pre', 'git+file://localhost/a%20;%20$b%20--pre'),
  ],
)
def test_a_url_is_one_argument(runtime, source, url):
  package = runtime.requirement(source)
  assert (package.url, package.extras) == (url, {'colab'})


def test_an_uploaded_wheel_is_found(runtime):
  wheel = write(runtime.folder / WHEEL)
  assert runtime.requirement().url == wheel.as_uri()


def test_a_path_is_one_argument(runtime):
  wheel = write(runtime.folder / "it's $HOME; {x}" / WHEEL)
  source = str(wheel.relative_to(runtime.folder))
  assert runtime.requirement(source).url == wheel.as_uri()


@pytest.mark.parametrize('clone', ['.', '..'])
def test_the_clone_is_found(runtime, clone):
  clone = (runtime.folder / clone).resolve()
  write(clone / 'diloco_jax/main.py')
  assert runtime.requirement().url == clone.as_uri()


@pytest.mark.parametrize(
  ('source', 'wheels'),
  [('', []), ('missing.whl', [WHEEL]), ('', [WHEEL, 'diloco_jax-2.whl'])],
)
def test_without_one_source_it_says_what_to_do(runtime, source, wheels):
  for name in wheels:
    write(runtime.folder / name)
  code, output = runtime.run(source)
  assert code == 1
  assert 'RuntimeError: Set SOURCE to a git URL' in output
  assert not (runtime.site / 'arguments.json').exists()


@pytest.mark.parametrize(
  ('sign', 'extra'),
  [
    ('jax_cuda12_plugin', 'cuda12'),
    ('jax_cuda13_plugin', 'cuda'),
    ('TPU_ACCELERATOR_TYPE', 'tpu'),
    ('dev/accel0', 'tpu'),
    ('dev/vfio/0', 'tpu'),
  ],
)
def test_the_extra_fits_the_accelerator(runtime, sign, extra):
  write(runtime.folder / WHEEL)
  if sign.startswith('jax'):
    runtime.set_nvidia_smi(exit_code=0)
    runtime.add(sign)
  elif sign.startswith('dev'):
    write(runtime.root / sign)
  else:
    runtime.environ[sign] = 'v5e-1'
  assert runtime.requirement().extras == {'colab', extra}


def test_it_stops_for_a_restart_and_then_installs_nothing(runtime):
  write(runtime.folder / WHEEL)
  code, output = runtime.run(before='import old')
  assert code == 1
  assert 'old versions of old are still imported. Restart' in output
  (runtime.site / 'arguments.json').unlink()
  assert runtime.run(before='import old') == (0, '')
  assert 'already installed' in runtime.run(WHEEL)[1]
  assert not (runtime.site / 'arguments.json').exists()


def test_a_failure_of_pip_is_shown(runtime):
  runtime.environ['PIP_FAILS'] = '1'
  code, output = runtime.run('https://host.invalid/a.git')
  assert code == 1
  assert 'The installation failed:\nno such repository' in output


@pytest.mark.slow
@pytest.mark.extended
def test_a_real_installation_from_a_wheel_and_from_git(tmp_path):
  runtime = Runtime(tmp_path, with_pip=True)
  clone = tmp_path / 'a clone'
  caches = shutil.ignore_patterns('__pycache__')
  shutil.copytree(ROOT / 'diloco_jax', clone / 'diloco_jax', ignore=caches)
  for name in ('setup.py', 'pyproject.toml', 'README.md', 'LICENSE'):
    shutil.copy(ROOT / name, clone)
  git = ('git', '-c', 'user.name=test', '-c', 'user.email=test@host.invalid')
  pip = (runtime.python, '-m', 'pip', '--quiet')
  runtime.environ['PIP_COMPILE'] = 'false'

  def call(*words):
    subprocess.run(words, cwd=clone, env=runtime.environ, check=True)

  call(*git, 'init', '--quiet')
  call(*git, 'add', '.')
  call(*git, 'commit', '--quiet', '--message=Test')
  call(
    sys.executable, '-m', 'pip', 'wheel', '--no-deps', '-w', runtime.folder, '.'
  )
  call(*pip, 'install', 'jax==0.7.2')

  # A package that was imported before its upgrade needs a restart.
  code, output = runtime.run(before='import jax')
  assert code == 1
  assert 'old versions of jax, jaxlib are' in output
  train = (
    'import diloco_jax\n'
    'from diloco_jax.config import resolve\n'
    'from diloco_jax.config.builtin import tiny\n'
    'from diloco_jax.runs import assembly\n'
    'run = resolve(tiny.get_config())\n'
    'result = diloco_jax.run(assembly.make_task(run), run)\n'
    'assert result.summary["status"] == "ok"\n'
  )
  code, output = runtime.run(after=train)
  assert code == 0, output

  shutil.rmtree(clone / 'diloco_jax.egg-info')
  call(*pip, 'uninstall', '--yes', 'diloco_jax')
  code, output = runtime.run(clone.as_uri(), after='import diloco_jax.main')
  assert code == 0, output
  assert 'No restart is needed' in output
