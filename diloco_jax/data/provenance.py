"""What a run directory keeps about the inputs of its run.

With `DIR/provenance`, a run can be resumed, evaluated, sampled and exported
from any working directory, and after its tokenizer or base model has moved.
The functions here take that folder, `RunDir.provenance`.
"""

import dataclasses
import glob
import json
import os
import pathlib
import shutil
from typing import NamedTuple

from diloco_jax.data import options
from diloco_jax.data.options import DataOptions
from diloco_jax.data.options import ImageOptions
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import disk
from diloco_jax.host.fs import hub

# The configuration of the Hugging Face model from which a run descends.
BASE_FILES = (hub.CONFIG, hub.GENERATION_CONFIG)
_PATHS_FILE = 'paths.json'
_FINGERPRINT_FILE = 'data.json'
TOKENIZER_NAMES = ('tokenizer', 'tokenizer.json', 'tokenizer.model')


class Fingerprint(NamedTuple):
  """Identifies the tokens that a run or an island reads."""

  digest: str  # Independent of the location and the format of the files.
  source: str  # The path or mixture, for messages.
  explicit: bool = False  # The source is an island's own, not the run's.
  # Without `data.tokenizer`, whether there are token files, and text as bytes.
  has_ids: bool = False
  has_bytes: bool = False
  has_begin: bool = False  # Token files have their tokenizer's begin token.

  def __str__(self) -> str:
    text = f'{self.source} (fingerprint {self.digest[:12]})'
    return text.encode(errors='backslashreplace').decode()

  def to_json(self) -> str:
    return json.dumps(self._replace(source=self.source[:1000])._asdict())

  @classmethod
  def parse(cls, text: str) -> 'Fingerprint | None':
    """Returns the inverse of `to_json`, or None for any other text."""
    try:
      fields = json.loads(text)
      digest, source, explicit = (fields[name] for name in cls._fields[:3])
      kinds = [bool(fields.get(name)) for name in cls._fields[3:]]
    except (ValueError, TypeError, KeyError, RecursionError):
      return None
    return cls(str(digest), str(source), bool(explicit), *kinds)


def fingerprint(folder: pathlib.Path) -> Fingerprint | None:
  """Returns the recorded fingerprint, or None without one."""
  try:
    return Fingerprint.parse((folder / _FINGERPRINT_FILE).read_text('utf-8'))
  except (OSError, UnicodeError):
    return None


def record_fingerprint(folder: pathlib.Path, value: Fingerprint) -> None:
  """Replaces the recorded fingerprint; several processes may do so at once."""
  disk.write_atomic(folder / _FINGERPRINT_FILE, value.to_json() + '\n')


def forget_fingerprint(folder: pathlib.Path) -> None:
  (folder / _FINGERPRINT_FILE).unlink(missing_ok=True)


def copy_tokenizer(folder: pathlib.Path, path: str) -> None:
  """Writes the copy that `tokenizer_copy` finds."""
  from diloco_jax.data.text import tokenizer

  if tokenizer.is_bytes(path):
    return
  source, partial = tokenizer.locate(path), folder / '.partial'
  if source.is_dir():
    partial.mkdir(exist_ok=True)
    copy_files(source, partial, tokenizer.DEFINING_FILES)
    partial.replace(folder / 'tokenizer')
  else:
    shutil.copyfile(source, partial)
    partial.replace(folder / f'tokenizer{source.suffix}')


def record(
  folder: pathlib.Path,
  *,
  data: DataOptions | ImageOptions,
  tokenizer_path: str,
  base: pathlib.Path | None,
) -> None:
  """Records the inputs of a run that starts or resumes.

  Args:
    folder: The run's provenance folder.
    data: The section `data` of the configuration.
    tokenizer_path: The setting `data.tokenizer`.
    base: A folder from which BASE_FILES are copied.
  """
  folder.mkdir(exist_ok=True)
  if tokenizer_path and tokenizer_copy(folder) is None:
    copy_tokenizer(folder, tokenizer_path)
  if base is not None:
    copy_files(base, folder, BASE_FILES)
  named = [data.path]
  if isinstance(data, DataOptions):
    own = [x.options for x in options.sources(data)]
    named = [path for x in own for path in (x.path, x.eval_path)]
  paths = {
    'data': existing(data.path),
    'sources': {path: existing(path) for path in named if path},
    'tokenizer': tokenizer_path,
  }
  disk.write_atomic(folder / _PATHS_FILE, json.dumps(paths, indent=2) + '\n')


def copy_files(
  source: pathlib.Path, target: pathlib.Path, names: tuple[str, ...]
) -> None:
  """Copies the files that match these patterns, following links."""
  for file in (x for name in names for x in source.glob(name) if x.is_file()):
    copy = target / file.relative_to(source)
    copy.parent.mkdir(exist_ok=True)
    shutil.copyfile(file, copy)


def tokenizer_copy(folder: pathlib.Path) -> pathlib.Path | None:
  """Returns the tokenizer that a run or a token folder keeps, if any."""
  copies = (folder.absolute() / name for name in TOKENIZER_NAMES)
  return next((copy for copy in copies if copy.exists()), None)


def check_tokenizer(folder: pathlib.Path, tokenizer_path: str) -> None:
  """Raises UserError if a tokenizer has changed since the run copied it."""
  copy = tokenizer_copy(folder)
  if copy is None or tokenizer_path != _paths(folder).get('tokenizer'):
    return
  from diloco_jax.data.text import tokenizer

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
    from diloco_jax.data.text import tokenizer

    tokenizer.add_fallback(str(_paths(folder).get('tokenizer')), copy)


def existing(path: str) -> str:
  """Returns the absolute form of a local path or glob that exists, else ''."""
  local = os.path.expanduser(path)
  if os.path.exists(local):
    return os.path.abspath(local)
  if local and next(glob.iglob(local, recursive=True), None):
    return os.path.join(glob.escape(os.getcwd()), local)
  return ''


def located(
  folder: pathlib.Path, data: DataOptions | ImageOptions
) -> DataOptions | ImageOptions:
  """Returns `data` with the recorded absolute paths that still exist."""
  paths = _paths(folder)
  sources = paths.get('sources')
  recorded = sources if isinstance(sources, dict) else {}
  recorded.setdefault(data.path, paths.get('data', ''))

  def find(path: str) -> str:
    return existing(str(recorded.get(path, ''))) or path

  def moved(own: DataOptions) -> DataOptions:
    return dataclasses.replace(
      own, path=find(own.path), eval_path=find(own.eval_path)
    )

  if not isinstance(data, DataOptions):
    return dataclasses.replace(data, path=find(data.path))
  if not data.mixture:
    return moved(data)
  mixed = [x._replace(options=moved(x.options)) for x in options.sources(data)]
  return dataclasses.replace(data, mixture=options.to_mixture(mixed, data))


def tokenizer_path(folder: pathlib.Path) -> str:
  """Returns the value of `data.tokenizer` with which the run last started."""
  return str(_paths(folder).get('tokenizer', ''))


def base_config(folder: pathlib.Path) -> dict[str, object]:
  """Returns the base model's `config.json`; empty for a run from scratch."""
  path = folder / hub.CONFIG
  return hub.read_json(path) if path.exists() else {}


def _paths(folder: pathlib.Path) -> dict[str, object]:
  path = folder / _PATHS_FILE
  return hub.read_json(path) if path.exists() else {}
