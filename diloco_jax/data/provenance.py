"""What a run directory keeps about the inputs of its run.

With `DIR/provenance`, a run can be resumed, evaluated, sampled and exported
from any working directory, and after its tokenizer or base model has moved.
The functions here take that folder, `RunDir.provenance`.
"""

import os
import pathlib
import shutil

from diloco_jax.data import tokenizer
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.pretrained import files

# The configuration of the Hugging Face model from which a run descends.
BASE_FILES = (files.CONFIG, files.GENERATION_CONFIG)
_PATHS_FILE = 'paths.json'
_TOKENIZER_NAMES = ('tokenizer', 'tokenizer.json', 'tokenizer.model')


def record(
  folder: pathlib.Path,
  *,
  data_path: str,
  tokenizer_path: str,
  base: pathlib.Path | None,
) -> None:
  """Records the inputs of a run that starts or resumes.

  Args:
    folder: The run's provenance folder.
    data_path: The setting `data.path`.
    tokenizer_path: The setting `data.tokenizer`.
    base: A folder from which BASE_FILES are copied.
  """
  folder.mkdir(exist_ok=True)
  if tokenizer_path and tokenizer_copy(folder) is None:
    source = tokenizer.locate(tokenizer_path)
    partial = folder / 'partial'
    if source.is_dir():
      partial.mkdir(exist_ok=True)
      copy_files(source, partial, tokenizer.FOLDER_FILES)
      partial.replace(folder / 'tokenizer')
    else:
      shutil.copyfile(source, partial)
      partial.replace(folder / f'tokenizer{source.suffix}')
  if base is not None:
    copy_files(base, folder, BASE_FILES)
  local = os.path.expanduser(data_path)
  paths = {
    'data': os.path.abspath(local) if os.path.exists(local) else '',
    'tokenizer': tokenizer_path,
  }
  files.write_json(folder / 'paths.partial', paths)
  (folder / 'paths.partial').replace(folder / _PATHS_FILE)


def copy_files(
  source: pathlib.Path, target: pathlib.Path, names: tuple[str, ...]
) -> None:
  """Copies those of the named files that exist, following links."""
  for name in names:
    if (source / name).is_file():
      shutil.copyfile(source / name, target / name)


def tokenizer_copy(folder: pathlib.Path) -> pathlib.Path | None:
  """Returns the run's copy of its tokenizer, if it has one."""
  copies = (folder.absolute() / name for name in _TOKENIZER_NAMES)
  return next((copy for copy in copies if copy.exists()), None)


def check_tokenizer(folder: pathlib.Path, tokenizer_path: str) -> None:
  """Raises UserError if a tokenizer has changed since the run copied it."""
  copy = tokenizer_copy(folder)
  if copy is None or tokenizer_path != _paths(folder).get('tokenizer'):
    return
  if tokenizer.digest(tokenizer_path) != tokenizer.digest(str(copy)):
    problem = Problem(
      f'data.tokenizer={tokenizer_path}',
      'files that have changed since the run began',
      'the tokenizer that the run was trained with',
      f'restore it from {copy}',
    )
    raise UserError([problem])


def fall_back_on(folder: pathlib.Path) -> None:
  """Lets this process use the run's tokenizer copy if the original is gone."""
  copy = tokenizer_copy(folder)
  if copy is not None:
    tokenizer.add_fallback(str(_paths(folder).get('tokenizer')), copy)


def data_path(folder: pathlib.Path, setting: str) -> str:
  """Returns the absolute path of the run's data if it exists, else `setting`."""
  recorded = str(_paths(folder).get('data', ''))
  return recorded if os.path.exists(recorded) else setting


def base_config(folder: pathlib.Path) -> dict[str, object]:
  """Returns the base model's `config.json`; empty for a run from scratch."""
  path = folder / files.CONFIG
  return files.read_json(path) if path.exists() else {}


def _paths(folder: pathlib.Path) -> dict[str, object]:
  path = folder / _PATHS_FILE
  return files.read_json(path) if path.exists() else {}
