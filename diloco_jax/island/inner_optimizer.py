"""The inner optimizer and its learning rate, by settings."""

import math
from typing import Any

import jax
import optax

from diloco_jax import extensions
from diloco_jax.algorithm.tensors import AUTO
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.island import muon
from diloco_jax.island.options import InnerOptions as InnerOptions
from diloco_jax.pytrees import PyTree


def schedule(
  options: InnerOptions, branched: tuple[int, float] = (0, 0.0)
) -> optax.Schedule:
  """The learning rate of AdamW by inner step; Muon's is proportional to it.

  On the host, in plain floats: asking a device for the rate would wait for
  the steps that it has not finished. It is 1 for a user's optimizer, which has
  its own learning rate.

  Args:
    options: The settings.
    branched: The step at which a branch began, and its parent's learning rate
      there. A WSD schedule that would already be decaying decays from these.
  """
  if extensions.is_path(options.optimizer):
    return lambda index: 1.0
  low = options.lr * options.min_lr_ratio
  start = options.warmup_steps
  if options.schedule == 'wsd':
    start = max(
      start, round(options.total_steps * (1 - options.decay_fraction))
    )
  high = options.lr
  if options.schedule == 'wsd' and start < branched[0]:
    start = branched[0]
    high = min(high, branched[1])
    low = min(low, high)
  decay = max(1, options.total_steps - start)

  def rate(index: int) -> float:
    if index < options.warmup_steps:
      return options.lr * index / options.warmup_steps
    if options.schedule == 'constant' or index < start:
      return high
    done = min(1.0, (index - start) / decay)
    if options.schedule == 'wsd':
      return low + (high - low) * (1 - done)
    return low + (options.lr - low) * (1 + math.cos(math.pi * done)) / 2

  return rate


def decayed(params: Any) -> Any:
  """Which tensors decay: matrices; not norms, biases, or embeddings."""

  def choose(path: Any, leaf: Any) -> bool:
    name = jax.tree_util.keystr(path, simple=True, separator='/')
    # Those of stacked layers have two dimensions as well.
    is_vector = name.rpartition('/')[2] in ('scale', 'bias')
    return len(leaf.shape) >= 2 and 'embed' not in name and not is_vector

  return jax.tree_util.tree_map_with_path(choose, params)


def unwrapped(tx: optax.GradientTransformation) -> optax.GradientTransformation:
  """Converts a wrapper such as `optax.MultiSteps`; other values are returned."""
  if isinstance(tx, optax.GradientTransformation):
    return tx
  return optax.GradientTransformationExtraArgs(tx.init, tx.update)


def _users_optimizer(options: InnerOptions) -> optax.GradientTransformation:
  """Returns the result of the function that `inner.optimizer` names."""
  setting, path = 'inner.optimizer', options.optimizer
  make = extensions.load(setting, path, extensions.PARAMETERS[setting])
  with extensions.blamed(setting, path):
    made = make(options)
  if not extensions.is_optimizer(made):
    got = f'a function that returns {type(made).__name__}'
    expected = 'one that returns an optax.GradientTransformation'
    raise UserError([Problem(f'{setting}={path}', got, expected, '')])
  return unwrapped(made)


def inner_optimizer(
  options: InnerOptions, tensors: str = AUTO, shardings: PyTree = None
) -> optax.GradientTransformation:
  """The optimizer without `schedule`, which the trainer multiplies in.

  The gradient is clipped by its global norm first. Weight decay is decoupled
  (Loshchilov and Hutter, 1711.05101) and leaves out norms, biases and
  embeddings, see `decayed`. Muon uses the `shardings` of the parameters.
  """
  if extensions.is_path(options.optimizer):
    return _users_optimizer(options)
  steps = [
    optax.scale_by_adam(options.beta1, options.beta2),
    optax.add_decayed_weights(options.weight_decay, decayed),
    optax.scale(-1.0),
  ]
  if options.optimizer == 'muon':
    adamw = optax.chain(*steps)
    steps = [muon.with_fallback(options, adamw, tensors, shardings)]
  if options.clip > 0:
    steps.insert(0, optax.clip_by_global_norm(options.clip))
  return optax.chain(*steps)
