"""The right results of the table, from Optax loops that use none of the package."""

import collections
import types

import jax
import numpy as np
import optax

ISLANDS, STEPS, PERIOD, ROWS = 2, 16, 4, 8
Lease = collections.namedtuple('Lease', 'lane lanes begin end')
_KEY = None  # No task of the table uses its key.


def _made(kind, rows):
  return kind(types.SimpleNamespace(data=types.SimpleNamespace(batch=rows)))


def _workers(kind):
  is_unequal = 'launch.unequal' in dict(kind.settings)
  return [_made(kind, x) for x in (ROWS, 2 * ROWS if is_unequal else ROWS)]


def _arrays(batch):
  return {name: np.array(x) for name, x in batch.items()}


def _read(task, shard, shards):
  batches = iter(task.batches('train', Lease(shard, shards, 0, -1)))
  return [_arrays(next(batches)) for _ in range(STEPS)]


def _tokens(task, batch):
  return getattr(task, 'batch_tokens', lambda x: len(x['x']))(batch)


def _mean(trees, weights):
  return jax.tree.map(lambda *x: np.average(x, 0, weights), *trees)


def _train(parts, params, state, opt_state):
  """Takes a step on the mean by tokens of some tasks' losses of their batches."""
  parts = [(task, x, _tokens(task, x)) for task, x in parts if _tokens(task, x)]
  if not parts:
    return params, state, opt_state
  gradients = []
  for task, batch, _ in parts:
    gradient = jax.grad(task.loss, has_aux=True)
    found, (new, _) = gradient(params, state, batch, _KEY, True)
    gradients.append(found)
  mean = jax.tree.map(np.float32, _mean(gradients, [x for *_, x in parts]))
  updates, opt_state = task.inner_optimizer(None).update(
    mean, opt_state, params
  )
  return optax.apply_updates(params, updates), new, opt_state


def _held_out_loss(task, params, state):
  losses, tokens = [], []
  for batch in map(_arrays, task.batches('test', None)):
    losses.append(float(task.loss(params, state, batch, _KEY, False)[0]))
    tokens.append(_tokens(task, batch))
  return np.average(losses, weights=tokens)


def islands(kind, counts_skipped=True):
  """Returns the parameters, and the held-out losses that the islands may report.

  A weight is tokens^2 / steps. One program does not count a skipped step.
  """
  tasks = _workers(kind)
  data = [_read(x, k, ISLANDS) for k, x in enumerate(tasks)]
  params, _ = tasks[0].init(_KEY)
  states = [x.init(_KEY)[1] for x in tasks]
  moments = [x.inner_optimizer(None).init(params) for x in tasks]
  for first in range(0, STEPS, PERIOD):
    ends, weights = [], []
    for k, task in enumerate(tasks):
      own, batches = params, data[k][first : first + PERIOD]
      for batch in batches:
        own, states[k], moments[k] = _train(
          [(task, batch)], own, states[k], moments[k]
        )
      ends.append(own)
      tokens = [_tokens(task, x) for x in batches]
      steps = PERIOD if counts_skipped else np.count_nonzero(tokens)
      weights.append(sum(tokens) ** 2 / steps)
    params = jax.tree.map(np.float32, _mean(ends, weights))
  firsts = [x[0] for x in data]
  # Learned state may come from any island.
  chosen = (tasks[0].evaluated_state(params, [x], firsts) for x in states)
  return params, [_held_out_loss(tasks[0], params, x) for x in chosen]


def baseline(kind):
  """Returns the same for data parallelism."""
  tasks = _workers(kind)
  whole = _made(kind, sum(x.rows for x in tasks))
  data = [_read(x, k, ISLANDS) for k, x in enumerate(tasks)]
  joined = [
    jax.tree.map(lambda *x: np.concatenate(x), *parts)
    for parts in zip(*data, strict=True)
  ]
  steps = {
    'workers': [
      list(zip(tasks, x, strict=True)) for x in zip(*data, strict=True)
    ],
    'joined': [[(whole, x)] for x in joined],
  }[kind.baseline]
  params, state = whole.init(_KEY)
  opt_state = whole.inner_optimizer(None).init(params)
  for parts in steps:
    params, state, opt_state = _train(parts, params, state, opt_state)
  state = whole.evaluated_state(params, [state], joined[:1])
  if 'last' in state:  # It has a row for each example.
    state = {'last': state['last'][:ROWS]}
  return params, [_held_out_loss(tasks[0], params, state)]
