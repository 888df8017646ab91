"""Compares a call of `tune` on a small NNX model with a plain JAX loop.

  python -m experiments.benchmarks.virtual_node.tuning

All figures are CPU time in this process, which begins with an empty compilation cache.
The exit code is 1 if one of them misses its target, or if an arm has not learned.

* `tune_ratio` divides the call by a plain loop that repeats its runs, steps and
  evaluations. Both include compilation, and neither includes the imports below.
* `compiles_per_trial` counts the programs of each trial after an arm's first one,
  including those of the runs that confirm trials on further seeds.
* `warm_ratio` divides one more `run` of a winner, with a new seed, by the same steps
  in the warm plain loop, without merges or evaluations.
* `batch_ms` is the time of a batch of 16 rows from `samples.Batches`.
"""

import collections
import csv
import os
import pathlib
import sys
import tempfile
import time

os.environ['JAX_PLATFORMS'] = 'cpu'

from flax import nnx
import jax
import numpy as np
import optax

import diloco_jax
from diloco_jax.data import samples
from diloco_jax.data import sources
from diloco_jax.methods import Method
from diloco_jax.tasks import NnxTask
from experiments import results

HERE = pathlib.Path(__file__).parent
TARGETS = {
  'tune_ratio': 6.8,
  'compiles_per_trial': 0.0,
  'warm_ratio': 18.0,
  'batch_ms': 0.42,
}
ISLANDS, STEPS, PERIOD, BATCH = 8, 48, 8, 16
TRIALS, SEEDS = 2, (1, 2)


def make_data():
  """Returns 1,800 noisy 8 x 8 images of ten classes, and unequal clients."""
  rng = np.random.default_rng(0)
  y = rng.integers(10, size=1800).astype(np.int32)
  x = rng.normal(size=(10, 8, 8, 1))[y] + rng.normal(0, 2, (1800, 8, 8, 1))
  x = x.astype(np.float32)
  shares = rng.dirichlet(np.full(ISLANDS, 1.0), 10)
  owners = np.array([rng.choice(ISLANDS, p=shares[k]) for k in y[360:]])
  test = [{'x': x[k : k + 120], 'y': y[k : k + 120]} for k in (0, 120, 240)]
  return test, [
    (x[360:][owners == k], y[360:][owners == k]) for k in range(ISLANDS)
  ]


TEST, CLIENTS = make_data()


class Net(nnx.Module):
  """A convolution with BatchNorm, and a linear layer."""

  def __init__(self, rngs):
    self.conv = nnx.Conv(1, 4, (3, 3), padding='VALID', rngs=rngs)
    self.norm = nnx.BatchNorm(4, momentum=0.9, rngs=rngs)
    self.head = nnx.Linear(144, 10, rngs=rngs)

  def __call__(self, x):
    return self.head(nnx.relu(self.norm(self.conv(x))).reshape(len(x), -1))


def loss(model, batch):
  logits = model(batch['x'])
  losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch['y'])
  return losses.mean(), {'accuracy': (logits.argmax(-1) == batch['y']).mean()}


def make_task(config):
  def batches(split, lease):
    if split == 'test':
      return TEST
    x, y = CLIENTS[lease.lane]
    rows = sources.Arrays(x=x, y=y)
    return samples.Batches(rows, config.data.batch, lease, config.seed)

  return NnxTask(Net, loss, batches)


def damped(setup, lr=0.01, outer_lr=1.0):
  inner = optax.adam(setup.schedule(lr))
  return Method(inner, optax.sgd(outer_lr, 0.5), setup.period)


ARMS = {
  'mine': damped,
  'fedbuff': 'fedbuff',
  'parallel_adamw': 'parallel_adamw',
}


def make_config():
  config = diloco_jax.config.default_config()
  config.islands, config.steps = ISLANDS, STEPS
  config.data.batch, config.sync.period = BATCH, PERIOD
  return config


class Plain:
  """A hand-written loop, with one step for each kind of optimizer."""

  def __init__(self):
    shapes = nnx.eval_shape(lambda: Net(nnx.Rngs(0)))
    graph = nnx.split(shapes, nnx.Param, ...)[0]
    adamw = optax.chain(
      optax.clip_by_global_norm(1.0),
      optax.scale_by_adam(),
      optax.add_decayed_weights(0.04),
    )
    kinds = {'adam': optax.scale_by_adam(), 'adamw': adamw}

    def pure(model):
      return map(nnx.to_pure_dict, nnx.split(model, nnx.Param, ...)[1:])

    def measure(params, state, batch, train):
      model = nnx.merge(graph, params, state, copy=True)
      model.train() if train else model.eval()
      value, metrics = loss(model, batch)
      return value, (list(pure(model))[1], metrics)

    def step_of(tx):
      def step(params, state, moments, batch, lr):
        gradient = jax.value_and_grad(measure, has_aux=True)
        (value, (state, _)), grads = gradient(params, state, batch, True)
        updates, moments = tx.update(grads, moments, params)
        return optax.tree.add_scale(params, -lr, updates), state, moments, value

      return jax.jit(step)

    def merge(theta, momentum, islands, states, lr):
      def mean(trees):
        return jax.tree.map(lambda *x: sum(x) / len(x), *trees)

      delta = optax.tree.sub(theta, mean(islands))
      momentum = optax.tree.add_scale(delta, 0.5, momentum)
      return optax.tree.add_scale(theta, -lr, momentum), momentum, mean(states)

    def evaluate(params, state, batch):
      value, (_, metrics) = measure(params, state, batch, False)
      return value, metrics

    self.steps = {k: step_of(tx) for k, tx in kinds.items()}
    self.moments = {k: jax.jit(tx.init) for k, tx in kinds.items()}
    self.init = jax.jit(
      lambda seed: tuple(pure(Net(nnx.Rngs(jax.random.key(seed)))))
    )
    self.merge, self.evaluate = jax.jit(merge), jax.jit(evaluate)

  def run(self, arm, seed, lr, outer_lr, rows, evaluations, merges=True):
    """Trains on `rows` examples, and returns the last held-out loss."""
    kind = 'adam' if arm == 'mine' else 'adamw'
    is_parallel = arm == 'parallel_adamw'
    clients, size = CLIENTS, BATCH
    if is_parallel:
      clients, size = (
        [tuple(map(np.concatenate, zip(*CLIENTS, strict=True)))],
        BATCH * ISLANDS,
      )
    rng, step = np.random.default_rng(seed), self.steps[kind]
    theta, state = self.init(seed)
    momentum = jax.tree.map(np.zeros_like, theta)
    islands = [(theta, state, self.moments[kind](theta))] * len(clients)
    total, evaluated, held_out = rows // size, 0, None
    for done in range(1, total + 1):
      index, k = divmod(done - 1, len(clients))
      x, y = clients[k]
      chosen = rng.integers(len(x), size=size)
      rate = (
        lr
        * min(1, (index + 1) / PERIOD)
        * min(1, max(0, 1 - index / STEPS) / 0.8)
      )
      batch = {'x': x[chosen], 'y': y[chosen]}
      islands[k] = step(*islands[k], batch, np.float32(rate))[:3]
      if is_parallel:
        theta, state, _ = islands[0]
      elif merges and done % (PERIOD * ISLANDS) == 0:
        params, states, _ = zip(*islands, strict=True)
        theta, momentum, state = self.merge(
          theta, momentum, params, states, outer_lr
        )
        islands = [(theta, *own[1:]) for own in islands]
      while evaluated < evaluations * done // total:
        evaluated += 1
        found = jax.device_get([self.evaluate(theta, state, b) for b in TEST])
        held_out = np.mean([value for value, _ in found])
    jax.block_until_ready(islands)
    return held_out


def timed(work):
  start = time.process_time()
  result = work()
  return time.process_time() - start, result


def table(path):
  with open(path, newline='') as file:
    return list(csv.DictReader(file))


def batch_ms():
  """Reads as a run does: each island opens its shard, and takes STEPS batches."""

  def read():
    for seed in 11, 12:
      for k, (x, y) in enumerate(CLIENTS):
        lease = samples.Lease(k, ISLANDS, 0, -1)
        batches = samples.Batches(sources.Arrays(x=x, y=y), BATCH, lease, seed)
        for _ in range(STEPS):
          next(batches)

  return timed(read)[0] / (2 * ISLANDS * STEPS) * 1e3


def compilation_times():
  """Returns a list that receives the time of each compilation from now on."""
  times, hits = [], []

  def on_duration(event, duration, **_):
    if event == '/jax/core/compile/backend_compile_duration':
      if hits:  # The program came from the cache.
        hits.pop()
      else:
        times.append(time.time())

  def on_event(event, **_):
    if event == '/jax/compilation_cache/cache_hits':
      hits.append(event)

  jax.monitoring.register_event_duration_secs_listener(on_duration)
  jax.monitoring.register_event_listener(on_event)
  return times


def compiles_per_trial(workdir, trials, times):
  """A compilation belongs to the first run that ends after it."""

  def ended(run):
    return (workdir / run['workdir'] / 'summary.json').stat().st_mtime

  seen, later, before = set(), 0, 0.0
  for run in sorted(trials, key=ended):
    if run['arm'] in seen:
      later += sum(before < x <= ended(run) for x in times)
    seen.add(run['arm'])
    before = ended(run)
  return later / (sum(x['confirms'] == 'False' for x in trials) - len(ARMS))


def warm_run_s(best, seed):
  config = make_config()
  config.seed, config.metrics.brief, config.method = seed, True, 'fedbuff'
  config.method_args = {k.split('.')[-1]: x for k, x in best.items()}
  return timed(lambda: diloco_jax.run(make_task, config, 'virtual'))[0]


def plain_times(workdir, trials, finals):
  """Returns the time of all runs in a cold plain loop, and of one run's warm steps."""
  jax.clear_caches()
  jax.config.update('jax_enable_compilation_cache', False)
  curves = collections.Counter(
    (x['arm'], x['seed']) for x in table(workdir / 'curves.csv')
  )
  rows = {x['arm']: int(x['tokens_trained']) for x in finals}
  runs = [
    (
      x['arm'],
      int(x['seed']),
      float(x['method_args.lr']),
      float(x['method_args.outer_lr'] or 1),
      rows[x['arm']],
      curves[x['arm'], x['seed']] if x in finals else 1,
    )
    for x in trials + finals
  ]
  build_s, plain = timed(Plain)
  runs_s, _ = timed(lambda: [plain.run(*x) for x in runs])
  steps = 'fedbuff', 5, 0.01, 1.0, rows['fedbuff'], 0, False
  steps_s = [timed(lambda: plain.run(*steps))[0] for _ in range(5)]
  return build_s + runs_s, float(np.median(steps_s))


def measure(folder):
  os.environ['XDG_CACHE_HOME'] = str(folder / 'cache')
  times, workdir = compilation_times(), folder / 'paper'
  arms = {k: {'method': x} for k, x in ARMS.items()}
  tune_s, rows = timed(
    lambda: diloco_jax.tune(
      make_config(),
      workdir,
      task=make_task,
      arms=arms,
      trials=TRIALS,
      seeds=SEEDS,
    )
  )
  trials = list(
    {x['workdir']: x for x in table(workdir / 'trials.csv')}.values()
  )
  finals = table(workdir / 'results.csv')
  # Guessing gives a loss of 2.3.
  if not all(float(x['eval_loss'] or 'nan') < 1.5 for x in finals):
    raise RuntimeError('An arm has not learned.')
  best = next(x['best'] for x in rows if x['arm'] == 'fedbuff')
  warm_s = min(warm_run_s(best, seed) for seed in (5, 6))
  plain_s, steps_s = plain_times(workdir, trials, finals)
  return {
    'tune_ratio': tune_s / plain_s,
    'compiles_per_trial': compiles_per_trial(workdir, trials, times),
    'warm_ratio': warm_s / steps_s,
    'batch_ms': batch_ms(),
    'tune_s': tune_s,
    'plain_s': plain_s,
  }


def main():
  with tempfile.TemporaryDirectory() as folder:
    figures = {
      k: float(f'{x:.3g}') for k, x in measure(pathlib.Path(folder)).items()
    }
  missed = [k for k, x in TARGETS.items() if not figures[k] <= x]
  print(figures, f'missed: {", ".join(missed) or "none"}')
  results.keep(HERE, {'case': 'tune on a small model'} | figures, key=['case'])
  return int(bool(missed))


if __name__ == '__main__':
  sys.exit(main())
