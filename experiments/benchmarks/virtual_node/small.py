"""Measures what virtual time adds to the arithmetic of a small model.

  python -m experiments.benchmarks.virtual_node.small [steps] [many] [cache]

The model has 4,096 parameters. A step's CPU time comes from whole periods in the
middle of a run, without compilation. Its unit is the step of a jitted loop with
the method's own optimizer. Use an idle machine, because on a busy one it costs
more CPU time to hand work from one thread to another.
"""

import os

os.environ['JAX_PLATFORMS'] = 'cpu'

import collections
from collections.abc import Callable, Iterator
import concurrent.futures
import itertools
import multiprocessing
import pathlib
import sys
import tempfile
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax

import diloco_jax
from diloco_jax import methods
from diloco_jax.methods import decoupled_muloco
from diloco_jax.methods import fedbuff
from experiments import results

HERE = pathlib.Path(__file__).parent
METHODS = {'fedbuff': fedbuff.make, 'decoupled_muloco': decoupled_muloco.make}
WIDTH, BATCH, PERIOD = 32, 16, 24
ROWS = np.random.default_rng(0).normal(size=(256, BATCH, WIDTH)).astype('f')


class Compilations:
  """Counts this process's programs, and the CPU time of tracing and compiling."""

  def __init__(self) -> None:
    self.events = collections.Counter()
    self.cpu_s = 0.0
    self._began = []  # Tracing may be nested.
    jax.monitoring.register_event_listener(self._count)
    jax.monitoring.register_scalar_listener(self._begin)
    jax.monitoring.register_event_duration_secs_listener(self._end)

  @property
  def programs(self) -> int:
    return self.events['/jax/core/compile/backend_compile_duration']

  @property
  def cache_hits(self) -> int:
    return self.events['/jax/compilation_cache/cache_hits']

  def _count(self, event: str, **_) -> None:
    self.events[event] += 1

  def _begin(self, event: str, *_, **__) -> None:
    if event.startswith('/jax/core/compile/'):
      self._began.append(time.process_time())

  def _end(self, event: str, *_, **__) -> None:
    self._count(event)
    if event.startswith('/jax/core/compile/') and self._began:
      began = self._began.pop()
      if not self._began:
        self.cpu_s += time.process_time() - began


_compilations = Compilations()


class Task:
  """Four square layers. It notes the CPU time at the batches in `window`."""

  def __init__(self, window: tuple[int, ...] = ()) -> None:
    self.taken, self.marks = 0, []
    self._window = window

  def init(self, key):
    del key
    layers = np.random.default_rng(1).normal(size=(4, WIDTH, WIDTH))
    layers = np.float32(layers / WIDTH**0.5)
    return {f'layer_{k}': x for k, x in enumerate(layers)}, {}

  def loss(self, params, state, batch, key, train):
    del key, train
    x = y = batch['x']
    for name in sorted(params):
      y = jnp.tanh(y @ params[name])
    return jnp.mean((y - x[:, ::-1] / 4) ** 2), (state, {})

  def batches(self, split, lease):
    if split != 'train':
      yield {'x': ROWS[0]}
      return
    for row in itertools.count(37 * lease.lane + lease.begin // BATCH + 1):
      self.taken += 1
      if self.taken in self._window:
        self.marks.append(time.process_time() - _compilations.cpu_s)
      yield {'x': ROWS[row % len(ROWS)]}


def _loss(params, batch: np.ndarray = ROWS[0]) -> jax.Array:
  return Task().loss(params, {}, {'x': batch}, None, False)[0]


def _train(
  method: str, islands: int, warm_up: int, periods: int, *, brief: bool
) -> results.Row:
  """Returns what a run costs. Raises RuntimeError if its loss has not fallen."""
  last = warm_up + periods * PERIOD
  task = Task((islands * warm_up, islands * last))
  config = diloco_jax.config.default_config()
  config.method, config.islands, config.steps = method, islands, last + 2
  config.data.batch, config.sync.period = BATCH, PERIOD
  config.metrics.brief = brief
  programs, hits = _compilations.programs, _compilations.cache_hits
  with tempfile.TemporaryDirectory() as folder:
    workdir = pathlib.Path(folder, 'run')
    trained = diloco_jax.run(task, config, 'virtual', workdir).params
    size = sum(x.stat().st_size for x in workdir.rglob('*') if x.is_file())
  programs = _compilations.programs - programs
  hits = _compilations.cache_hits - hits
  before, after = _loss(task.init(None)[0]), _loss(trained)
  if not after < 0.95 * before:
    raise RuntimeError(f'The loss went from {before:.4f} to {after:.4f}.')
  began, ended = task.marks
  return {
    'cpu_ms': 1000 * (ended - began) / (islands * periods * PERIOD),
    'bytes_per_step': size / task.taken,
    'programs_per_island': programs / islands,
    'compiled': programs - hits,
  }


def _timer(method: str, islands: int = 0) -> Callable[[], float]:
  """Returns a function that measures the CPU milliseconds of a plain step.

  With `islands`, one program takes a whole period of steps for all of them.
  """
  tx = METHODS[method](methods.Setup(64, 100 * PERIOD, PERIOD)).inner

  def step(carry, batch):
    params, state = carry
    loss, grads = jax.value_and_grad(_loss)(params, batch)
    updates, state = tx.update(grads, state, params)
    return (optax.apply_updates(params, updates), state), loss

  params = Task().init(None)[0]
  first, batch, count, program = (params, tx.init(params)), ROWS[0], 1, step
  if islands:
    first = jax.tree.map(lambda x: np.stack([x] * islands), first)
    batch, count = np.stack([ROWS[:PERIOD]] * islands), islands * PERIOD
    program = jax.vmap(lambda carry, rows: jax.lax.scan(step, carry, rows))
  program = jax.jit(program, donate_argnums=0)

  def milliseconds() -> float:
    carry, calls = jax.tree.map(jnp.array, first), max(1, 500 // count)
    times = []
    for _ in range(4):
      began = time.process_time()
      for _ in range(calls):
        carry, loss = program(carry, batch)
      loss.block_until_ready()
      times.append(1000 * (time.process_time() - began) / (calls * count))
    return float(np.median(times[1:]))  # The first one may have compiled.

  return milliseconds


def _costs(islands: int, warm_up: int, periods: int) -> Iterator[results.Row]:
  for method in METHODS:
    plain = _timer(method)
    for logs in 'brief', 'full':
      before_ms = plain()
      row = _train(method, islands, warm_up, periods, brief=logs == 'brief')
      yield {
        'case': f'a small model, {method}, {islands} islands, {logs} logs',
        'plain_steps': 2 * row['cpu_ms'] / (before_ms + plain()),
        **row,
      }


def steps() -> Iterator[results.Row]:
  yield from _costs(64, warm_up=PERIOD + 8, periods=2)
  for method in METHODS:
    yield {
      'case': f'a small model, {method}, 64 islands in one program',
      'plain_steps': _timer(method, 64)() / _timer(method)(),
    }


def many() -> Iterator[results.Row]:
  yield from _costs(256, warm_up=8, periods=1)


def _uncached_programs(cache_home: str) -> int:
  os.environ['XDG_CACHE_HOME'] = cache_home
  return _train('fedbuff', 2, warm_up=1, periods=1, brief=True)['compiled']


def cache() -> Iterator[results.Row]:
  """Counts the programs that two processes, one after the other, have to compile."""
  with (
    tempfile.TemporaryDirectory() as folder,
    concurrent.futures.ProcessPoolExecutor(
      1, multiprocessing.get_context('spawn'), max_tasks_per_child=1
    ) as pool,
  ):
    first, second = pool.map(_uncached_programs, [folder] * 2)
  yield {
    'case': 'a small model, again in a new process',
    'compiled_first': first,
    'compiled_again': second,
  }


def main() -> None:
  parts = {x.__name__: x for x in (steps, many, cache)}
  for name in sys.argv[1:] or parts:
    for row in parts[name]():
      rounded = {
        k: float(f'{x:.4g}') if isinstance(x, float) else x
        for k, x in row.items()
      }
      print(rounded, flush=True)
      results.keep(HERE, rounded, key=['case'])


if __name__ == '__main__':
  main()
