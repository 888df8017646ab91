"""Identifies what a run depends on besides its settings: data and code.

A run's record maps each part, by the name that a message gives it, to a digest of its
files or of its traced program. A key `PART: NAME` has the digest of a variable that
the part reads. The key `state` lists the variables that the code itself has changed,
such as a log or a cache, which are not compared.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
import contextlib
import functools
import hashlib
from importlib import metadata
import json
import os
import pathlib
import random
import sys

import jax
import numpy as np

from diloco_jax import extensions
from diloco_jax.config import method as method_lib
from diloco_jax.config import overrides
from diloco_jax.config import schema
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.extensions import read_values
from diloco_jax.fs import disk
from diloco_jax.migrations import sweep_inputs as migrations
from diloco_jax.protocol.messages import SampleRange
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import programs
from diloco_jax.runs.corpus import held_out
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.corpus.positions import Position
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runtimes.virtual import conditions as virtual_conditions
from diloco_jax.sweeps import lowering
from diloco_jax.sweeps import reuse
from diloco_jax.tasks import base
from diloco_jax.tasks.base import Task
from diloco_jax.version import __version__

_FILE = 'sweep_inputs.json'
_VERSIONS = 'versions'  # The records of version 0.8 and later have this key,
_STATE = 'state'  # and those after version 0.8 also have this one.
_FORMAT = 'record: format'  # Those after version 0.9 have this one too.
_PLATFORM = 'record: platform'  # Each platform lowers a program in its own way.
_DATA_CODE = "the data's code"
# The names with an underscore are where the Flax adapters keep the user's code.
_TRACED = (*base.TRACED_MEMBERS, '_loss', '_module')
_UNTRACED = (*base.OTHER_MEMBERS, '_batches')


def _data(run: RunConfig, task: Task) -> Iterator[bytes]:
  if text := Reader(task).text:
    with preparation.progress_bar() as show:
      text.prepare(show)
    yield text.fingerprint().encode()
    return
  for leaf in jax.tree.leaves(Reader(task).first_batch(run.lanes)):
    yield np.asarray(leaf).tobytes()
  for split in filter(None, ['test', held_out.tuning_split(task)]):
    for leaf in jax.tree.leaves(next(iter(task.batches(split, None)), None)):
      yield np.asarray(leaf).tobytes()


@functools.cache
def _content(file: pathlib.Path, version: tuple[int, int]) -> bytes:
  del version  # It is only a key of the cache.
  with file.open('rb') as opened:
    return hashlib.file_digest(opened, 'sha256').digest()


def _initial_model(init_from: str, is_portable: bool) -> Iterator[bytes]:
  folder = pathlib.Path(init_from.partition('@')[0]).expanduser()
  if not init_from or not folder.is_dir():
    return
  tape = RunDir(folder).syncer_tape
  for file in [tape] if tape.exists() else sorted(folder.iterdir()):
    if not is_portable:
      yield f'{file.name} {file.stat().st_size} {file.stat().st_mtime}'.encode()
    elif not file.name.startswith('.'):  # Git and the Hub record times there.
      for x in filter(pathlib.Path.is_file, [file, *sorted(file.rglob('*'))]):
        yield _content(x, (x.stat().st_size, x.stat().st_mtime_ns))


def _files(
  run: RunConfig, task: Task, is_given: bool, is_portable: bool = False
) -> dict[str, Iterable[bytes]]:
  data = list(_data(run, task))
  for k in () if is_given else range(run.places):
    own = overrides.of_island(run, k)
    if own.names_own_data:
      data += _data(own, assembly.make_task(own))
  for own in overrides.of_workers(run) if run.has_workers else ():
    if own.names_own_data and not is_given:
      data += _data(own, assembly.make_task(own))
  # A parent may train on, which changes its newest state and no earlier one.
  moving = '' if '@' in run.branch_from else run.branch_from
  return {
    'the data': data,
    'the initial model': _initial_model(moving or run.init_from, is_portable),
  }


def _hashed(parts: Mapping[str, Iterable[bytes]]) -> dict[str, str]:
  return {k: hashlib.sha256(b''.join(x)).hexdigest() for k, x in parts.items()}


def _fault_plan(run: RunConfig) -> dict[str, Iterable[bytes]]:
  faults = [
    x._replace(at=float(x.at), lasts=float(x.lasts))
    for x in virtual_conditions.faults(run)
  ]
  plan = [json.dumps(sorted(faults), default=int).encode()]
  plan += [json.dumps(x).encode() for x in virtual_conditions.pool(run)]
  return {'the fault plan': plan}


def _versions() -> str:
  others = map(metadata.version, ('flax', 'optax'))
  return ' '.join([jax.__version__, __version__, *others])


def _other_islands_data(run: RunConfig, task: Task) -> Iterator[bytes]:
  """Yields the first batches of the islands that `_data` does not read."""
  run = overrides.as_islands(run)
  for k in range(1, run.places) if Reader(task).pipeline is None else ():
    with contextlib.suppress(
      Exception
    ):  # Training reports it, if k takes part.
      batch = next(
        Reader(task).open(Position(SampleRange(k, run.lanes, 0, -1)))
      )
      yield from (np.asarray(x).tobytes() for x in jax.tree.leaves(batch))


def _variables(
  run: RunConfig, task: Task, exempt: dict[str, str], as_in_0_9: bool = False
) -> dict[str, dict[str, str]]:
  """Returns the digests of the variables that each part of the user's reads."""
  of = functools.partial(read_values.of, exempt=exempt, as_in_0_9=as_in_0_9)
  of_members = functools.partial(
    read_values.of_members, task, exempt=exempt, as_in_0_9=as_in_0_9
  )
  found = {
    k: of(k, extensions.load(k, x, extensions.PARAMETERS[k]))
    for k, x in user_code.named(run).items()
  }
  of_method = found.pop('method', {})
  for setting, value in schema.to_flat(run).items():
    if setting in extensions.PARAMETERS and method_lib.is_part(value):
      found[setting] = of_method
  if type(task) in assembly.TASKS.values():
    return found
  traced = of_members(_TRACED)
  found |= {programs.MODEL: traced, programs.TEST_LOSS: traced}
  if hasattr(task, 'inner_optimizer'):
    found[programs.OPTIMIZER] = traced
  return found | {_DATA_CODE: of_members(_UNTRACED)}


def has_user_code(run: RunConfig, task: Task) -> bool:
  return bool(user_code.named(run)) or type(task) not in assembly.TASKS.values()


def _process_state(run: RunConfig) -> object:
  """Returns what a run could leave behind for the next one in its process."""
  variables = [
    read_values.snapshot(extensions.load(k, x, extensions.PARAMETERS[k]))
    for k, x in user_code.named(run).items()
  ]
  numpy = np.random.get_state(legacy=False)  # noqa: NPY002
  torch = sys.modules.get('torch')
  generators = (
    random.getstate(),
    [np.asarray(x).tolist() for x in jax.tree.leaves(numpy)],
    torch and torch.get_rng_state().tolist(),
  )
  return variables, generators, dict(os.environ), os.getcwd()


def watch_process(run: RunConfig) -> Callable[[], bool]:
  """Returns a function that says whether the process is still as it is now."""
  state, settings = _process_state(run), dict(jax.config.values)
  # A later import may define further settings.
  return lambda: (
    _process_state(run) == state
    and settings.items() <= jax.config.values.items()
  )


class Inputs:
  """The inputs of one run, from before it trains.

  It looks at the variables again after it has called the user's code, and once more
  when the run is recorded. Those that have changed meanwhile are state.
  """

  def __init__(
    self,
    run: RunConfig,
    task: Task,
    is_given: bool,
    before_factory: Mapping[str, str] | None = None,
    is_portable: bool = False,
  ):
    """Reads the first batches, and traces the user's parts.

    Args:
      run: The configuration.
      task: Its task.
      is_given: Whether the task is the caller's, in place of the config's.
      before_factory: The variables of the task's factory, before it was called.
      is_portable: Whether another machine may read the record. The initial model is
        then compared by its content, and not by the times of its files.
    """
    self._run, self._task, self._is_given = run, task, is_given
    self._state: set[str] = set()
    self._exempt: dict[str, str] = {}
    self._first: dict[str, str] = {}  # What `record` has found first.
    self._variables = {'task': dict(before_factory or {})}
    self._look()
    files = _files(run, task, is_given, is_portable) | _fault_plan(run)
    files['the data'] = [*files['the data'], *_other_islands_data(run, task)]
    self._parts = _hashed(files)
    self._only_traced = set()  # The parts that their program describes in full.
    for part in self._variables:
      is_traced = part not in ('task', user_code.CALLBACK, _DATA_CODE)
      program = (
        programs.text(run, task, part, lower=lowering.text) if is_traced else ''
      )
      self._parts[part] = (
        program and hashlib.sha256(program.encode()).hexdigest()
      )
      if program and not programs.calls_python(program):
        self._only_traced.add(part)
    self._look()

  @property
  def exempt(self) -> dict[str, str]:
    """The digests of the values that are not compared, other than state."""
    return {k: x for k, x in self._exempt.items() if k not in self._state}

  def _look(self) -> None:
    before = self._variables
    self._variables = _variables(self._run, self._task, self._exempt)
    for part, now in self._variables.items():
      then = before.get(part, {})
      self._state.update(k for k, x in now.items() if then.get(k, x) != x)

  def _entries(self) -> dict[str, str]:
    variables = {
      f'{part}: {name}': x
      for part, own in self._variables.items()
      for name, x in own.items()
    }
    state = '\n'.join(sorted(self._state))
    about = {_VERSIONS: _versions(), _STATE: state, _FORMAT: '2'}
    about[_PLATFORM] = jax.default_backend()
    return self._parts | variables | about

  def record(self, folder: pathlib.Path) -> None:
    """Stores the inputs of a run, before it trains and again when it has ended."""
    entries = self._first = self._first or self._entries()
    exempt = self.exempt
    self._look()
    record(folder, entries | {_STATE: self._entries()[_STATE]})
    reuse.record(folder, exempt)

  def _changes(self, then: Mapping[str, str]) -> Iterator[str]:
    is_moved = then.get(_PLATFORM) not in (None, jax.default_backend())
    is_upgraded = is_moved or then[_VERSIONS] != _versions()
    variables = self._variables
    if _FORMAT not in then:
      variables = _variables(self._run, self._task, {}, as_in_0_9=True)
    earlier = {x for x in then if ': ' not in x} - {_VERSIONS, _STATE}
    yield from sorted(earlier ^ self._parts.keys())
    for part in (x for x in self._parts if x in earlier):
      is_same = self._parts[part] == then[part]
      if part not in self._variables:
        yield from [] if is_same else [part]
      # Other libraries may trace the same code to another program.
      elif not is_same and not is_upgraded:
        yield part
      elif not (is_same and part in self._only_traced):
        yield from (
          part if name == part else f'{part} ({name})'
          for name, x in variables[part].items()
          if then.get(f'{part}: {name}', x) != x and name not in self._state
        )

  def changed(
    self, folder: pathlib.Path, state: Collection[str] = ()
  ) -> list[str]:
    """Returns the changed inputs of a finished run, or else updates its record.

    Args:
      folder: The run's directory.
      state: The variables that other runs of the sweep have changed.
    """
    then = recorded(folder) or {}
    self._state.update(state, then.get(_STATE, '').splitlines())
    if _STATE in then:
      names = list(self._changes(then))
    else:
      run, task = self._run, self._task
      files = _hashed(_files(run, task, self._is_given) | _fault_plan(run))
      names = migrations.changed(then, run, task, files)
    if not names and then != self._entries():
      record(folder, self._entries())
    return names


def state_of(root: pathlib.Path) -> set[str]:
  """Returns the variables that any run of a sweep has changed."""
  found: set[str] = set()
  for path in root.glob(f'*/{_FILE}'):
    with contextlib.suppress(OSError, ValueError):  # That run trains again.
      found.update((recorded(path.parent) or {}).get(_STATE, '').splitlines())
  return found


def record(folder: pathlib.Path, found: dict[str, str]) -> None:
  disk.write_atomic(folder / _FILE, json.dumps(found))


def recorded(folder: pathlib.Path) -> dict[str, str] | None:
  """Returns the digests of a run; those of version 0.2.0 have none."""
  try:
    return dict(json.loads((folder / _FILE).read_text('utf-8')))
  except FileNotFoundError:
    return None
