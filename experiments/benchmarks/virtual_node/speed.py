"""Measures how well virtual time would use a machine with eight chips.

  python -m experiments.benchmarks.virtual_node.speed [overlap] [cost] [idle] [peer]

Eight CPU devices stand in for the chips. Each figure comes from a window in the
middle of a run, after all programs have been compiled.
"""

import os

os.environ['JAX_PLATFORMS'] = 'cpu'
os.environ['XLA_FLAGS'] = '--xla_force_host_platform_device_count=8'

import collections
import contextlib
import ctypes
import functools
import pathlib
import sys
import tempfile
import time
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax

import diloco_jax
from experiments import results

HERE = pathlib.Path(__file__).parent
PERIOD, WARM_UP = (
  12,
  30,
)  # By then, each island has adopted each fragment twice.
_sleep_s = [0.0]
_counts = collections.Counter()
_Words = ctypes.POINTER(ctypes.c_size_t)


@ctypes.CFUNCTYPE(ctypes.c_void_p, _Words)
def _sleep(frame):
  """Occupies a device like a chip's step. A Python callback would block the host."""
  extension = ctypes.cast(frame[1], _Words)
  if (
    extension and extension[1] & 0xFFFFFFFF == 1
  ):  # XLA asks for the FFI's version.
    version = ctypes.cast(extension[3] + 24, ctypes.POINTER(ctypes.c_int))
    version[0], version[1] = 0, 1
  else:
    time.sleep(_sleep_s[0])


jax.ffi.register_ffi_target('sleep', jax.ffi.pycapsule(_sleep), platform='cpu')


class Task:
  """Four square layers. It measures from batch `window[0]` to batch `window[1]`."""

  def __init__(self, window=(), width=64, batch=1, sleep_s=0.0):
    self.window, self.sleep_s, self.size = window, sleep_s, 4 * width**2
    shape = 256 // batch, batch, width
    self._rows = np.random.default_rng(0).normal(size=shape).astype(np.float32)
    self._taken, self._marks = 0, []

  def init(self, key):
    del key
    first = jnp.eye(self._rows.shape[-1]) / 2
    return {f'layer_{k}': first + 0.01 * k for k in range(4)}, {}

  def loss(self, params, state, batch, key, train):
    del key
    x = y = batch['x']
    if self.sleep_s and train:
      like = jax.ShapeDtypeStruct(x.shape, x.dtype)
      y = jax.ffi.ffi_call('sleep', like, input_output_aliases={0: 0})(x)
    for matrix in params.values():
      y = jnp.tanh(y @ matrix)
    return jnp.mean((y - x[:, ::-1] / 4) ** 2), (state, {})

  def batches(self, split, lease):
    del lease
    while split == 'train':
      self._taken += 1
      if self._taken in self.window:
        times = {'cpu_s': time.process_time(), 'wall_s': time.perf_counter()}
        self._marks.append(collections.Counter({**_counts, **times}))
      if (
        self.window
      ):  # The devices' queues must be full when the window begins.
        is_near = self.window[0] - 32 <= self._taken < self.window[1]
        _sleep_s[0] = self.sleep_s * is_near
      yield {'x': self._rows[self._taken % len(self._rows)]}
    yield {'x': self._rows[0]}

  def per_step(self, name):
    first, last = self._marks
    return (last[name] - first[name]) / (self.window[1] - self.window[0])


def _train(islands, periods, settings=(), window=None, **arguments):
  first = islands * WARM_UP
  task = Task(
    window or (first, first + islands * periods * PERIOD), **arguments
  )
  config = diloco_jax.config.default_config()
  config.update_from_flattened_dict(
    {
      'islands': islands,
      'steps': WARM_UP + (periods + 1) * PERIOD,
      'data.batch': arguments.get('batch', 1),
      'mesh.data': 1,
      'sync.period': PERIOD,
      'metrics.tensorboard': False,
      **({} if 'method' in settings else {'sync.fragments': 4}),
      **dict(settings),
    }
  )
  diloco_jax.run(task, config, 'virtual')
  return task


def _plain(task, devices, rounds):
  """Returns the CPU and wall seconds of a step in a loop with a model per device."""
  tx = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(1e-3))

  @functools.partial(jax.jit, donate_argnums=0)
  def step(carry, batch):
    loss, grads = jax.value_and_grad(
      lambda x: task.loss(x, {}, batch, None, True)[0]
    )(carry[0])
    updates, state = tx.update(grads, carry[1], carry[0])
    return (optax.apply_updates(carry[0], updates), state), loss

  params, batches = task.init(None)[0], task.batches('train', None)
  first = jax.device_get((params, tx.init(params)))
  carries = [jax.device_put(jax.tree.map(np.array, first), x) for x in devices]
  for count, _sleep_s[0] in (2, 0.0), (rounds, task.sleep_s):
    began = np.array([time.process_time(), time.perf_counter()])
    for _ in range(count):
      stepped = [step(x, next(batches)) for x in carries]
      carries, _ = zip(*jax.block_until_ready(stepped), strict=True)
  _sleep_s[0] = 0.0
  now = np.array([time.process_time(), time.perf_counter()])
  return (now - began) / (rounds * len(devices))


@contextlib.contextmanager
def _counting_reads():
  """Counts the bytes that the host reads of device arrays, and when it must wait."""
  array = type(jnp.zeros(()))

  def counted(function):
    def call(x, *args, **kwargs):
      if isinstance(x, array) and not _counts['depth']:
        _counts.update(bytes=x.nbytes, blocking=not x.is_ready())
      _counts['depth'] += 1
      try:
        return function(x, *args, **kwargs)
      finally:
        _counts['depth'] -= 1

    return call

  with (
    mock.patch.multiple(
      np, asarray=counted(np.asarray), array=counted(np.array)
    ),
    mock.patch.object(array, '_value', property(counted(array._value.fget))),
  ):
    yield


def overlap():
  int4 = {'sync.upload': 'int4', 'sync.download': 'int4'}
  for name, sleep_s, settings in (
    ('int4', 0.2, int4),
    ('int4', 0.06, int4),
    ('fedbuff', 0.06, {'method': 'fedbuff'}),
    ('fedasync', 0.2, {'method': 'fedasync'}),  # It has an island rule.
  ):
    with _counting_reads():
      task = _train(16, 1, settings, sleep_s=sleep_s)
    yield {
      'case': f'overlap, {name}, {1000 * sleep_s:g} ms',
      'busy_devices': sleep_s / task.per_step('wall_s'),
      'in_a_plain_loop': sleep_s
      / _plain(Task(sleep_s=sleep_s), jax.devices(), 8)[1],
      'blocking_reads_per_step': task.per_step('blocking'),
      'host_bytes_per_parameter': task.per_step('bytes') * PERIOD / task.size,
    }


def _cost(case, cpu_s, **arguments):
  plain_s, _ = _plain(Task(**arguments), jax.devices()[:1], 2000)
  return {'case': case, 'cpu_ms': 1000 * cpu_s, 'plain_steps': cpu_s / plain_s}


def cost():
  for islands, periods in (4, 24), (64, 2):
    yield _cost(
      f'a step, {islands} islands', _train(islands, periods).per_step('cpu_s')
    )


def idle():
  with tempfile.TemporaryDirectory() as folder:
    trace = pathlib.Path(folder, 'trace.csv')
    trace.write_text(
      'seconds,event,machine\n0,add,a\n30,remove,a\n3630,add,b\n'
    )
    task = _train(1, 1, {'chaos': str(trace)}, window=(26, 34))
  yield _cost('an hour with an empty pool', 8 * task.per_step('cpu_s'))


def peer():
  """Our side of `peer.py`, with full and with brief logs."""
  sizes = {'width': 128, 'batch': 8}
  for method in 'fedasync', 'fedbuff':
    for logs, brief in ('', False), (', brief logs', True):
      task = _train(16, 4, {'method': method, 'metrics.brief': brief}, **sizes)
      case = f"the peer's model, {method}{logs}"
      yield _cost(case, task.per_step('cpu_s'), **sizes)


def report(rows):
  for row in rows:
    row = {
      k: float(f'{x:.4g}') if isinstance(x, float) else x
      for k, x in row.items()
    }
    print(row, flush=True)
    results.keep(HERE, row, key=['case'])


if __name__ == '__main__':
  parts = {x.__name__: x for x in (overlap, cost, idle, peer)}
  for name in sys.argv[1:] or parts:
    report(parts[name]())
