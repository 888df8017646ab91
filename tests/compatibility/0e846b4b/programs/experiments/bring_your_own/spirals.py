"""An NNX model, a scheduled outer optimizer and a trimmed-mean merge."""

from flax import nnx
import jax
import jax.numpy as jnp
import numpy as np
import optax

from diloco_jax.data import samples
from diloco_jax.data import sources
from diloco_jax.tasks import NnxTask


class Classifier(nnx.Module):
  """Predicts which of three spiral arms a point lies on."""

  def __init__(self, width, rngs):
    self.first = nnx.Linear(2, width, rngs=rngs)
    self.second = nnx.Linear(width, width, rngs=rngs)
    self.dropout = nnx.Dropout(0.1, rngs=rngs)
    self.head = nnx.Linear(width, 3, rngs=rngs)

  def __call__(self, x):
    x = nnx.relu(self.second(nnx.relu(self.first(x))))
    return self.head(self.dropout(x))


def points(count, seed):
  rng = np.random.default_rng(seed)
  arm, radius = rng.integers(0, 3, count), rng.uniform(0.2, 2, count)
  angle = 2 * np.pi * arm / 3 + 2 * radius + rng.normal(0, 0.2, count)
  x = np.stack([radius * np.cos(angle), radius * np.sin(angle)], axis=1)
  return {'x': x.astype(np.float32), 'y': arm.astype(np.int32)}


def loss(model, batch):
  logits = model(batch['x'])
  losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch['y'])
  return losses.mean(), {'accuracy': (logits.argmax(-1) == batch['y']).mean()}


def make_task(config):
  train = sources.Arrays(**points(50_000, seed=0))

  def batches(split, lease):
    if split == 'test':
      return [points(config.data.batch, seed) for seed in range(1, 17)]
    return samples.Batches(train, config.data.batch, lease, config.seed)

  width = config.task_args.width
  return NnxTask(lambda rngs: Classifier(width, rngs), loss, batches)


def outer_optimizer(options):
  schedule = optax.cosine_decay_schedule(options.lr, options.total_merges, 0.1)
  return optax.sgd(schedule, options.momentum, nesterov=True)


def trimmed_mean(deltas, weights):
  """Drops the lowest and highest of three or more values in each coordinate."""
  del weights
  trim = 1 if len(deltas) >= 3 else 0

  def merge(*values):
    ordered = jnp.sort(jnp.stack(values), axis=0)
    return ordered[trim : len(deltas) - trim].mean(axis=0)

  return jax.tree.map(merge, *deltas)
