"""Says which runs a sweep has reused, and what has changed around them.

A run's record has digests of the user's modules, and of the values that `inputs` does
not compare. Nothing here trains a run again, so a false alarm costs only a message.
"""

from collections.abc import Iterator, Mapping, Sequence
import contextlib
import functools
import hashlib
import inspect
import json
import pathlib
import sys

from diloco_jax.extensions import blame
from diloco_jax.fs import disk
from diloco_jax.sweeps.design import Run

_FILE = 'sweep_sources.json'
_SHOWN_MAX = 8

lowered: dict[object, str] = {}  # Those that `lowering` has made in this sweep.
_is_library = functools.cache(blame.is_library)


def _file_of(module: str) -> str:
  """Returns the file of a loaded module of the user's, or ''."""
  top, own = (
    inspect.getattr_static(sys.modules.get(x), '__file__', None)
    for x in (module.partition('.')[0], module)
  )
  if not isinstance(own, str) or _is_library(str(top or own)):
    return ''
  return own


@functools.cache
def _digest(file: str) -> str:
  try:
    return hashlib.sha256(pathlib.Path(file).read_bytes()).hexdigest()[:16]
  except OSError:
    return ''


def begin() -> None:
  """Reads each file anew, but only once: an edit during a sweep is not loaded."""
  _digest.cache_clear()
  lowered.clear()


def record(folder: pathlib.Path, exempt: Mapping[str, str]) -> None:
  """Adds the modules and values that a run's record does not have yet."""
  files = {x: _file_of(x) for x in list(sys.modules)}
  modules = {k: (x, _digest(x)) for k, x in files.items() if x}
  values = dict(exempt)
  with contextlib.suppress(OSError, ValueError, KeyError):
    then = json.loads((folder / _FILE).read_text('utf-8'))
    modules |= then['modules']
    values |= then['values']
  text = json.dumps({'modules': modules, 'values': values})
  disk.write_atomic(folder / _FILE, text)


def _listed(names: Sequence[str], separator: str) -> str:
  rest = len(names) - _SHOWN_MAX
  more = [f'and {rest} more'] if rest > 0 else []
  return separator.join([*names[:_SHOWN_MAX], *more])


def describe(folder: pathlib.Path, exempt: Mapping[str, str]) -> str:
  """Returns what is known to have changed since a finished run was trained."""
  try:
    then = json.loads((folder / _FILE).read_text('utf-8'))
    modules, values = then['modules'], then['values']
  except (OSError, ValueError, KeyError):
    return 'no files were recorded'
  names = [
    pathlib.Path(file).name
    for module, (file, digest) in modules.items()
    # The project may have moved, and a module may not have been imported yet.
    if _digest(_file_of(module) or file) not in (digest, '')
  ]
  names += [k for k, x in values.items() if exempt.get(k, x) != x]
  changed = _listed(list(dict.fromkeys(names)), ', ')
  return f'changed since: {changed}' if changed else 'no change found'


def notes(runs: Sequence[Run], reused: Mapping[str, str]) -> Iterator[str]:
  """Yields sentences that name the reused runs, given `describe` of each folder."""
  groups: dict[str, dict[str, list[str]]] = {}
  for run in (x for x in runs if x.folder in reused):
    arms = groups.setdefault(reused[run.folder], {})
    arms.setdefault(run.arm, []).append(str(run.seed))
  for description, arms in groups.items():
    names = [f'{arm}, seed {"/".join(seeds)}' for arm, seeds in arms.items()]
    is_all = sum(map(len, arms.values())) == len(runs)
    which = 'all runs' if is_all else _listed(names, '; ')
    yield f'Reused from an earlier call ({description}): {which}.'
  if groups:
    yield (
      'A sweep cannot detect every change to your code and data. To replace these'
      ' results, pass --retrain (retrain=True).'
    )
