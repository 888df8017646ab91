"""Observes the state with which a run resumes, and stops it before it trains.

Each participant writes one JSON file into a folder, so that threads and
processes are observed alike:

* `island_K` has what enters the first step of island K. That is its
  parameters, inner optimizer state, model state, batch and step count.
* `syncer_X` has the global parameters and the outer optimizer's state, as
  they were restored. X distinguishes the shards of a syncer.

In real time, an island waits at its first step until all others have reached
theirs. No merge can then depend on which one was faster.

`python -m tests.compatibility.first_steps FOLDER MODULE ARGUMENTS` runs a
module under observation, and also the processes that it starts.
"""

import collections
import contextlib
import hashlib
import json
import pathlib
import runpy
import subprocess
import sys
import threading
import time
from unittest import mock

import jax
import numpy as np
import psutil

from diloco_jax.runtimes.one_program.program import Program
from diloco_jax.storage import named
from diloco_jax.syncer.store import Store
from diloco_jax.training.train_step import TrainStep

_MODULE = 'tests.compatibility.first_steps'
_TIMEOUT_S = 240
_POLL_S = 0.02


class Observed(BaseException):
  """Ends a run whose participants have all been observed."""


def _arrays(tree):
  return [np.asarray(x) for x in named.named(tree).values()]


def fingerprint(tree):
  """Returns three numbers that describe a pytree's values, but not its names.

  They are the count of nonzero arrays, the sum of their logarithmic norms, and
  the sum of their directions' projections on fixed vectors. So each array
  counts alike, however small its values are. Unlike a digest, the numbers
  hardly change if a CPU rounds differently.
  """
  arrays = [np.float64(x).ravel() for x in _arrays(tree) if x.any()]
  scale, direction = 0.0, 0.0
  for index, values in enumerate(arrays):
    norm = np.linalg.norm(values)
    scale += np.log(norm)
    fixed = np.cos((np.arange(values.size) + index) ** 2.0)
    direction += fixed @ values / norm
  return [len(arrays), round(float(scale), 6), round(float(direction), 6)]


def _digest(batch):
  values = [x.tolist() for x in _arrays(batch)]
  return hashlib.sha256(json.dumps(values).encode()).hexdigest()[:12]


def read(folder):
  """Returns the observations in a folder, by participant."""
  paths = sorted(folder.glob('*.json'))
  return {x.stem: json.loads(x.read_text()) for x in paths}


class _Observer:
  """Writes the observations of one process."""

  def __init__(self, folder, participants):
    self._folder = folder
    self._participants = participants
    self._restored = collections.defaultdict(dict)  # By store and fragment.

  def _write(self, name, **values):
    path = self._folder / f'{name}.json'
    if not path.exists():
      path.with_suffix('.part').write_text(json.dumps(values))
      path.with_suffix('.part').rename(path)

  def _island(self, index, step, params, optimizer, model, batch):
    self._write(
      f'island_{index}',
      step=int(step),
      params=fingerprint(params),
      optimizer=fingerprint(optimizer),
      model_state=fingerprint(model),
      batch=_digest(batch),
    )

  def _is_complete(self):
    return len([*self._folder.glob('*.json')]) >= self._participants

  def before_step(self, params, state, batch, *, waits):
    self._island(
      state.island, state.step, params, state.optimizer, state.model, batch
    )
    deadline = time.monotonic() + _TIMEOUT_S
    while waits and not self._is_complete():
      assert time.monotonic() < deadline, f'only {[*read(self._folder)]} began'
      time.sleep(_POLL_S)
    if self._is_complete():
      raise Observed

  def before_program_step(self, program, carry, batches, done):
    stacked = carry.params, carry.state.inner, carry.model_state, batches
    for index in range(len(_arrays(batches)[0])):
      own = jax.tree.map(lambda x, index=index: x[index], stacked)
      self._island(index, done, *own)
    self._write(
      'syncer',
      params=fingerprint(carry.state.global_params),
      optimizer=fingerprint(program.outer_states(carry)),
    )
    raise Observed

  def after_restore(self, store, fragment):
    pieces = store.copies()
    restored = self._restored[store]
    restored[fragment] = pieces[fragment]
    if len(restored) == len(pieces):
      names = json.dumps([sorted(x.theta) for x in pieces])
      self._write(
        f'syncer_{hashlib.sha256(names.encode()).hexdigest()[:4]}',
        params=fingerprint([restored[p].theta for p in sorted(restored)]),
        optimizer=fingerprint([restored[p].outer for p in sorted(restored)]),
      )


@contextlib.contextmanager
def observing(folder, participants, *, waits=False):
  """Observes this process, and ends the block after that many participants.

  Args:
    folder: Receives the observations.
    participants: The number of islands and of the syncer's shards.
    waits: Whether islands on the main thread wait too. In virtual time they
      must not, because they share that thread.
  """
  observer = _Observer(folder, participants)
  step, restore = TrainStep.__call__, Store.restore

  def observed_step(self, params, state, batch):
    is_main = threading.current_thread() is threading.main_thread()
    observer.before_step(params, state, batch, waits=waits or not is_main)
    return step(self, params, state, batch)

  def observed_program_step(self, carry, batches, counts, done):
    observer.before_program_step(self, carry, batches, done)

  def observed_restore(self, order, *args, **kwargs):
    restore(self, order, *args, **kwargs)
    observer.after_restore(self, order.fragment)

  with (
    mock.patch.object(TrainStep, '__call__', observed_step),
    mock.patch.object(Program, 'step', observed_program_step),
    mock.patch.object(Store, 'restore', observed_restore),
    contextlib.suppress(Observed),
  ):
    yield


def _under_observation(folder, module, *arguments):
  return [sys.executable, '-m', _MODULE, str(folder), module, *arguments]


def _kill(process):
  with contextlib.suppress(psutil.NoSuchProcess):
    parent = psutil.Process(process.pid)
    parent.suspend()  # It must not restart a child.
    for child in parent.children(recursive=True):
      with contextlib.suppress(psutil.NoSuchProcess):
        child.kill()
  process.kill()
  process.wait()


def observe_commands(folder, participants, commands, environment):
  """Runs subcommands side by side, and kills them once all are observed."""
  deadline = time.monotonic() + _TIMEOUT_S
  with contextlib.ExitStack() as stack:
    processes = []
    for words in commands:
      command = _under_observation(folder, 'diloco_jax', *words)
      processes.append(subprocess.Popen(command, env=environment))
      stack.callback(_kill, processes[-1])
    while len(read(folder)) < participants:
      assert all(x.poll() is None for x in processes), 'a command has ended'
      assert time.monotonic() < deadline, f'only {[*read(folder)]} began'
      time.sleep(_POLL_S)


def _main(folder, module, *arguments):
  start = subprocess.Popen.__init__

  def observed_start(self, command, *args, **kwargs):
    if [*command[:2]] == [sys.executable, '-m']:
      command = _under_observation(folder, *command[2:])
    start(self, command, *args, **kwargs)

  sys.argv = [module, *arguments]
  with (
    mock.patch.object(subprocess.Popen, '__init__', observed_start),
    # The islands wait until `observe_commands` kills them.
    observing(pathlib.Path(folder), sys.maxsize, waits=True),
  ):
    runpy.run_module(module, run_name='__main__', alter_sys=True)


if __name__ == '__main__':
  _main(*sys.argv[1:])
