"""No ending of `serve`, `join` or `evaluate` leaves anything in the process.

The role under test runs on the main thread, and its partners in other threads.
"""

from concurrent import futures
import contextlib
import errno
import functools
import itertools
import json
import os
import queue
import signal
import socket
import sys
import threading

import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax import config as config_lib
from diloco_jax import launch
from diloco_jax.errors import UserError
from diloco_jax.host.restoring import restoring
from diloco_jax.roles import process
from diloco_jax.roles import recorder
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import listening
from diloco_jax.runs.directory import prepare
from diloco_jax.runtimes.processes import child
from diloco_jax.runtimes.processes import hosts
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry.process_table import EXIT_PREEMPTED
from tests.runtimes.endings.probe import nothing_left

pytestmark = [
  pytest.mark.integration,
  pytest.mark.skipif(sys.platform != 'linux', reason='It reads /proc.'),
]

_STEPS = 24
# A syncer that outlives the role starts these threads when it first needs them.
_SYNCER_THREADS = r'(merge|snapshot|milestone|attachments)_0'


class Task:
  """Calls `hooks[place]` once, when the task next gets to that place."""

  hooks = {}  # noqa: RUF012

  def __init__(self, config):
    self._rows = config.data.batch

  def init(self, key):
    self.hooks.pop('init', bool)()
    return {'w': jnp.zeros(4)}, {}

  def loss(self, params, state, batch, key, train):
    return jnp.mean((params['w'][None] - batch['y']) ** 2), (state, {})

  def batches(self, split, lease):
    for k in itertools.count() if split == 'train' else range(8):
      if k == 6:
        self.hooks.pop(split, bool)()
      yield {'y': np.ones((self._rows, 4), np.float32)}


class _Trial:
  """Calls one role, with the partners that it needs."""

  def __init__(self, role, folder, pool):
    self.role, self._pool = role, pool
    self.folder, self._run_folder = folder / role, folder / 'serve'
    self._port = hosts.free_port('127.0.0.1')
    self._contact = f'127.0.0.1:{self._port}', RunDir(self._run_folder).token
    self.once_up = []  # These are called when the role has set its handlers.
    self.partners, self.stops = [], []

  def config(self, **settings):
    config = config_lib.default_config()
    config.task, config.islands, config.steps = f'{__name__}:Task', 1, _STEPS
    config.preset, config.sync.fragments, config.sync.period = 'diloco', 1, 4
    config.launch.port, config.metrics.log_format = self._port, 'json'
    config.metrics.status_port, config.metrics.tensorboard = 0, False
    config.metrics.eval_every_s, config.sync.reconnect_s = 0.0, 0.2
    config.update_from_flattened_dict(settings)
    return config_lib.resolve(config)

  @contextlib.contextmanager
  def syncer(self):
    """Runs a syncer that changes nothing in the process once it is up."""
    folder, made = self._run_folder, queue.SimpleQueue()
    ready = prepare.prepare(self.config(), folder, has_islands=False)
    endpoint = listening.listen(ready.run, folder)
    with restoring():
      ended = self._pool.submit(
        child.run_syncer, ready.run, ready.task, folder, endpoint, made.put
      )
      syncer = made.get(timeout=60)
    self.stops.clear()
    try:
      yield
    finally:
      syncer.stop('interrupted')
      ended.result()
      ready.lock.release()

  def add_island(self):
    def train():
      try:
        return launch.join(*self._contact, given=self._given())
      except Exception:
        os.kill(os.getpid(), signal.SIGINT)  # The role would wait forever.
        raise

    self.once_up.append(lambda: self.partners.append(self._pool.submit(train)))

  def _given(self, **settings):
    return [('task', f'{__name__}:Task'), *settings.items()]

  def call(self, **settings):
    try:
      if self.role == 'serve':
        return launch.serve(self.config(**settings), self.folder)
      start = functools.partial(launch.join, index=0)
      return (start if self.role == 'join' else launch.evaluate)(
        *self._contact, workdir=self.folder, given=self._given(**settings)
      )
    finally:
      while self.stops:  # An island would wait for a preempted syncer.
        self.stops.pop()('terminated')
      while self.partners:
        assert self.partners.pop().result(60) == 0

  def finish(self):
    if self.role != 'join':
      self.add_island()
    return self.call()

  def interrupt(self, number):
    """An island or a syncer gets the signal during training."""
    send = functools.partial(os.kill, os.getpid(), number)
    if self.role == 'evaluate':
      self.once_up.append(send)
      return self.call()
    Task.hooks['train'] = send
    return self.finish()

  def step(self):
    """Returns the last step that the role has recorded."""
    name = {'serve': 'syncer', 'join': 'island*', 'evaluate': 'evaluator'}
    (path,) = RunDir(self.folder).metrics.glob(f'{name[self.role]}.jsonl')
    rows = jsonl.LineTail(path).poll()
    key = 'step' if self.role == 'join' else 'global_step'
    return max((json.loads(x).get(key, 0) for x in rows), default=0)


def _bad_setting(trial, _):
  """These are found late, when much has been started."""
  with socket.create_server(('127.0.0.1', 0)) as taken:
    setting, value, told = {
      'serve': ('metrics.status_port', taken.getsockname()[1], 'free port'),
      'join': ('mesh.fsdp', '3', 'mesh: got'),
      'evaluate': ('seed', '5', 'seed: got 5'),
    }[trial.role]
    with pytest.raises(UserError, match=told) as error:
      trial.call(**{setting: value})
  # Replay would refuse the end of an event log that has no start.
  assert not any(x.read_text() for x in trial.folder.glob('tape*/*.jsonl'))
  return error


def _sigterm(trial, _):
  code = EXIT_PREEMPTED if trial.role == 'serve' else 0
  assert trial.interrupt(signal.SIGTERM) == code
  assert trial.step() < _STEPS


def _full_disk(trial, monkeypatch):
  """A syncer cannot start without its files, but the others do without them."""

  def write(original, descriptor, *data):
    if str(trial.folder) in os.readlink(f'/proc/self/fd/{descriptor}'):
      raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return original(descriptor, *data)

  def fill():
    for name in 'write', 'fsync':
      monkeypatch.setattr(os, name, functools.partial(write, getattr(os, name)))

  monkeypatch.setattr(recorder, 'CLOSE_S', 0.2)
  if trial.role == 'join':
    Task.hooks['train'] = fill
  else:
    trial.once_up.append(fill)
  if trial.role == 'serve':
    with pytest.raises(OSError, match='No space') as error:
      trial.call()
    return error
  assert trial.finish() == 0
  assert trial.step() < _STEPS
  return None


def _error_in_task(trial, _):
  place = {'serve': 'init', 'join': 'train', 'evaluate': 'test'}[trial.role]
  trial.once_up.append(lambda: Task.hooks.update({place: lambda: 1 / 0}))
  call = trial.call if trial.role == 'serve' else trial.finish
  with pytest.raises((ZeroDivisionError, RuntimeError, UserError)) as error:
    call()
  assert 'ZeroDivisionError' in str(error.getrepr(style='native'))
  return error


def _repeated_call(trial, _):
  code = 128 + signal.SIGINT if trial.role == 'serve' else 0
  assert trial.interrupt(signal.SIGINT) == code
  assert trial.finish() == 0
  assert trial.step() >= _STEPS


def _finish(trial, _):
  assert (trial.finish(), trial.step()) == (0, _STEPS)


@pytest.mark.parametrize(
  'ending',
  [_bad_setting, _sigterm, _full_disk, _error_in_task, _repeated_call, _finish],
)
@pytest.mark.parametrize('role', ['serve', 'join', 'evaluate'])
def test_an_ending_leaves_nothing(role, ending, tmp_path, monkeypatch):
  install = process.on_signals

  def on_signals(stop):
    if threading.current_thread() is threading.main_thread():
      install(stop)
      while trial.once_up:
        trial.once_up.pop(0)()
    else:
      trial.stops.append(stop)

  monkeypatch.setattr(process, 'on_signals', on_signals)
  monkeypatch.setattr(process, 'received', [])
  monkeypatch.setattr(Task, 'hooks', {})
  with futures.ThreadPoolExecutor(2, 'partner') as pool:
    trial = _Trial(role, tmp_path, pool)
    others = r'partner_\d' + ('' if role == 'serve' else f'|{_SYNCER_THREADS}')
    with (
      contextlib.nullcontext() if role == 'serve' else trial.syncer(),
      nothing_left(ignored_threads=others),
    ):
      # As in a notebook, the error keeps its frames from being collected.
      _error = ending(trial, monkeypatch)
