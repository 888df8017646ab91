"""The inner optimizer and its learning rate, by settings."""

import functools
import math
from typing import NamedTuple

import jax
import optax

from diloco_jax.algorithm import fragments
from diloco_jax.algorithm import muon
from diloco_jax.algorithm.tensors import AUTO
from diloco_jax.algorithm.tensors import is_decayed
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.pytrees import PyTree
from diloco_jax.training.options import InnerOptions as InnerOptions


class Branched(NamedTuple):
  """Where a branch has left its parent's schedule.

  Attributes:
    step: The step at which the branch began.
    rate: The learning rate from which it continues.
    warms_up: Whether it rises from there to its own schedule. Otherwise, it
      decays from there.
  """

  step: int = 0
  rate: float = 0.0
  warms_up: bool = False


def decay_start(options: InnerOptions) -> int:
  """Returns the step after which the learning rate falls."""
  if options.schedule != 'wsd':
    return options.warmup_steps
  stable = round(options.total_steps * (1 - options.decay_fraction))
  return max(options.warmup_steps, stable)


def is_decaying(options: InnerOptions, step: int) -> bool:
  """Returns whether a WSD schedule would already be decaying at a step."""
  return options.schedule == 'wsd' and decay_start(options) < step


def _warmed_up(options: InnerOptions, branched: Branched) -> optax.Schedule:
  """Returns a schedule that rises from a branch's first rate to the plain one."""
  own = schedule(options)
  steps_left = options.total_steps - branched.step
  steps = max(1, min(options.warmup_steps, steps_left // 4))

  def rate(index: int) -> float:
    share = min(1.0, max(0, index - branched.step) / steps)
    return (1 - share) * branched.rate + share * own(index)

  return rate


def schedule(
  options: InnerOptions, branched: tuple[int, float] | Branched = (0, 0.0)
) -> optax.Schedule:
  """The learning rate of AdamW by inner step; Muon's is proportional to it.

  On the host, in plain floats: asking a device for the rate would wait for
  the steps that it has not finished. It is 1 for a user's optimizer, which has
  its own learning rate.

  Args:
    options: The settings.
    branched: Applies only to a WSD schedule that would already be decaying.
  """
  if extensions.is_path(options.optimizer):
    return lambda index: 1.0
  low = options.lr * options.min_lr_ratio
  start = decay_start(options)
  high = options.lr
  branched = Branched(*branched)
  if is_decaying(options, branched.step):
    if branched.warms_up:
      return _warmed_up(options, branched)
    start = branched.step
    high = min(high, branched.rate)
    low = min(low, high)
  decay = max(1, options.total_steps - start)

  def rate(index: int) -> float:
    if index < options.warmup_steps:
      first = options.lr * options.warmup_lr_ratio
      return first + (options.lr - first) * index / options.warmup_steps
    if options.schedule == 'constant' or index < start:
      return high
    done = min(1.0, (index - start) / decay)
    if options.schedule == 'wsd':
      return low + (high - low) * (1 - done)
    return low + (options.lr - low) * (1 + math.cos(math.pi * done)) / 2

  return rate


def _decayed(described: muon.Described, params: PyTree) -> PyTree:
  names = fragments.leaf_names(params)
  chosen = [is_decayed(name, described[name]) for name in names]
  return jax.tree.unflatten(jax.tree.structure(params), chosen)


def _every_tensor(params: PyTree) -> PyTree:
  """As a mask, this gives the optimizer's state the same layout as `_decayed`."""
  return jax.tree.map(lambda _: True, params)


def unwrapped(tx: optax.GradientTransformation) -> optax.GradientTransformation:
  """Converts a wrapper such as `optax.MultiSteps`; other values are returned."""
  if isinstance(tx, optax.GradientTransformation):
    return tx
  return optax.GradientTransformationExtraArgs(tx.init, tx.update)


def _users_optimizer(options: InnerOptions) -> optax.GradientTransformation:
  """Returns the result of the function that `inner.optimizer` names."""
  setting, path = 'inner.optimizer', options.optimizer
  make = extensions.load(setting, path)
  with extensions.blamed(setting, path):
    made = make(options)
  if not extensions.is_optimizer(made):
    got = f'a function that returns {type(made).__name__}'
    expected = 'one that returns an optax.GradientTransformation'
    raise UserError([Problem(f'{setting}={path}', got, expected, '')])
  return unwrapped(made)


def _muon(
  options: InnerOptions, adamw: optax.GradientTransformation, axes: muon.Axes
) -> optax.GradientTransformation:
  """Returns Muon for the hidden matrices, and `adamw` for the other parameters.

  The updates are divided by `options.lr`, so that one schedule scales both.
  """
  hidden = muon.muon(
    options.muon_lr / options.lr,
    options.muon_momentum,
    options.weight_decay,
    axes,
  )

  def labels(params: PyTree) -> PyTree:
    names = fragments.leaf_names(params)
    chosen = ['muon' if axes[name] else 'adamw' for name in names]
    return jax.tree.unflatten(jax.tree.structure(params), chosen)

  return optax.partition({'muon': hidden, 'adamw': adamw}, labels)


def inner_optimizer(
  options: InnerOptions, tensors: str = AUTO
) -> optax.GradientTransformation:
  """The optimizer without `schedule`, which the trainer multiplies in.

  The gradient is clipped by its global norm first. Weight decay is decoupled
  (Loshchilov and Hutter, 1711.05101) and by default leaves out norms, biases and
  embeddings, see `is_decayed`.
  """
  if extensions.is_path(options.optimizer):
    return _users_optimizer(options)

  def make(described: muon.Described) -> optax.GradientTransformation:
    decayed = functools.partial(_decayed, described)
    mask = _every_tensor if options.decay_all else decayed
    steps = [
      optax.scale_by_adam(options.beta1, options.beta2),
      optax.add_decayed_weights(options.weight_decay, mask),
      optax.scale(-1.0),
    ]
    if options.optimizer == 'muon':
      steps = [_muon(options, optax.chain(*steps), muon.matrix_axes(described))]
    if options.clip > 0:
      steps.insert(0, optax.clip_by_global_norm(options.clip))
    return optax.chain(*steps)

  return muon.with_description(make, tensors)
