"""Transfers a run's tokenizer, base model configuration and model state as data."""

import base64
from collections.abc import Callable, Sequence
import contextlib
import fnmatch
import functools
import hashlib
import json
import pathlib
import re

from diloco_jax.data import provenance
from diloco_jax.data.text import tokenizer
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.saved_models import model_state

KEY = 'file'  # In AskConfig.given: OFFSET:NAME, or '' for the list of files.
CHUNK_BYTES = 1 << 19
BYTES_MAX, FILES_MAX = 1 << 28, 256
_STATE = (
  'state'  # The request for the list that has only the newest model state.
)
_STATES_MAX = 4
_PATTERNS = (
  *provenance.BASE_FILES,
  'tokenizer.json',
  'tokenizer.model',
  model_state.SUPPLIED,
  RunDir('').model_record.name,
  *(f'tokenizer/{x}' for x in tokenizer.DEFINING_FILES),
)
_RELATIVE = re.compile(r'(\w+/){0,2}\w[\w. -]{0,200}')


def _is_allowed(name: str) -> bool:
  return (
    bool(_RELATIVE.fullmatch(name))
    and not name.endswith(('.py', '.pyc'))
    and any(fnmatch.fnmatchcase(name, x) for x in _PATTERNS)
  )


def _described(path: pathlib.Path) -> list[int | str]:
  with path.open('rb') as file:
    digest = hashlib.file_digest(file, 'sha256').hexdigest()
  return [path.stat().st_size, digest]


class Supplier:
  """Answers requests from a run's provenance folder."""

  def __init__(self, folder: pathlib.Path) -> None:
    self._folder = folder
    # The last few model states that islands have asked for, by their digests.
    self._states: dict[str, bytes] = {}

  @functools.cached_property
  def _files(self) -> dict[str, list[int | str]]:
    paths = (x for x in self._folder.rglob('*') if x.is_file())
    names = (x.relative_to(self._folder).as_posix() for x in paths)
    return {x: _described(self._folder / x) for x in names if _is_allowed(x)}

  def _listed_state(self) -> dict[str, list[int | str]]:
    if not (data := model_state.packed_trained(self._folder.parent)):
      return {}
    digest = hashlib.sha256(data).hexdigest()
    self._states = dict([*self._states.items(), (digest, data)][-_STATES_MAX:])
    return {model_state.SUPPLIED: [len(data), digest]}

  def answer(self, request: str) -> str:
    """Returns the list of files, a chunk of one, or '' for a bad request."""
    offset, _, name = request.partition(':')
    with contextlib.suppress(OSError, ValueError, OverflowError):
      if not request:
        return json.dumps(self._files)
      if request == _STATE:
        return json.dumps(self._listed_state())
      if name in self._states:
        chunk = self._states[name][int(offset) : int(offset) + CHUNK_BYTES]
        return base64.b64encode(chunk).decode()
      if name in self._files:
        with (self._folder / name).open('rb') as file:
          file.seek(int(offset))
          return base64.b64encode(file.read(CHUNK_BYTES)).decode()
    return ''


def fetch(
  ask: Callable[[str], str],
  target: pathlib.Path,
  copies: Callable[[str], Sequence[pathlib.Path]],
) -> None:
  """Fills `target` with the syncer's files.

  Args:
    ask: Returns the `Supplier`'s answer to a request.
    target: An empty folder.
    copies: Returns local files that may have the content of a named one.

  Raises:
    UserError: The syncer sends other files, too many bytes or damaged ones.
  """
  try:
    listed = json.loads(ask(''))
    total = sum(abs(size) for size, _ in listed.values())
    if len(listed) > FILES_MAX or total > BYTES_MAX:
      raise ValueError(f'{total} bytes in {len(listed)} files')
    for name, wanted in listed.items():
      if not _is_allowed(name):
        raise ValueError(f'a file named {name[:80]!r}')
      path = target / name
      path.parent.mkdir(parents=True, exist_ok=True)
      same = [x for x in copies(name) if _holds(x, wanted)]
      with path.open('wb') as file:
        if same:
          file.write(same[0].read_bytes())
        else:
          for offset in range(0, wanted[0], CHUNK_BYTES):
            file.write(base64.b64decode(ask(f'{offset}:{name}')))
      if not _holds(path, wanted):
        raise ValueError(f'a damaged {name}')
  except (ValueError, TypeError, AttributeError, RecursionError) as e:
    expected = (
      f'a tokenizer and model configuration of {BYTES_MAX >> 20} MiB at most'
    )
    raise UserError(
      [Problem("the syncer's files", str(e), expected, '')]
    ) from e


def fetch_model_state(ask: Callable[[str], str], target: pathlib.Path) -> None:
  """Like `fetch`, for the newest model state. An earlier syncer sends nothing."""
  listed = ask(_STATE) or '{}'

  def ask_of_state(request: str) -> str:
    if not request:
      return listed
    _, digest = json.loads(listed).get(model_state.SUPPLIED)
    return ask(f'{request.partition(":")[0]}:{digest}')

  fetch(ask_of_state, target, lambda _: [])


def _holds(path: pathlib.Path, wanted: list[int | str]) -> bool:
  with contextlib.suppress(OSError):
    is_alike = path.is_file() and path.stat().st_size == wanted[0]
    return is_alike and _described(path) == wanted
  return False
