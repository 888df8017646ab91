"""What the methods of the gallery have in common."""

from collections.abc import Callable, Sequence
import inspect
from typing import NamedTuple

import jax
import optax

from diloco_jax import algorithm

Tensors = dict[str, jax.Array]  # One fragment, by the paths of its parameters.

ALL_RUNTIMES = ('transformation', 'one_program', 'virtual', 'threads')
SINGLE_PROGRAM = ('transformation', 'one_program')
WEIGHT_DECAY = 0.04


class Setup(NamedTuple):
  """The size of a run."""

  islands: int = 8
  steps: int = 1200
  period: int = 24

  @property
  def merges(self) -> int:
    return -(-self.steps // self.period)

  def schedule(self, peak: float) -> optax.Schedule:
    """Warms up for one period, and falls linearly over the last 80% of the steps."""
    warmup = optax.linear_schedule(1 / self.period, 1.0, self.period - 1)
    stable = self.steps // 5
    decay = optax.linear_schedule(1.0, 0.0, self.steps - stable, stable)
    return lambda step: peak * warmup(step) * decay(step)


class Method(NamedTuple):
  """The arguments of `algorithm.diloco`, and what a run with them sends.

  Attributes:
    messages: How often an island uploads a message of the model's size in the
      codec `upload`. Shared optimizer state counts too.
    runtimes: Where the method can run.
    due: For each step, whether a merge follows it, in place of the period.
    is_data_parallel: Whether a single island gets the batches of all.
  """

  inner: optax.GradientTransformation
  outer: optax.GradientTransformation
  period: int
  messages: int
  runtimes: Sequence[str] = ALL_RUNTIMES
  merge: str | algorithm.MergeFn = 'mean'
  upload: str | algorithm.Codec = 'f32'
  island_rule: algorithm.IslandRule | None = None
  adopt: str = 'overwrite'
  overlap: int = 0
  due: Sequence[bool] | None = None
  is_data_parallel: bool = False

  def bytes_sent(self, params: optax.Params) -> int:
    """Returns the bytes that one island uploads in the whole run."""
    names, leaves = algorithm.leaf_names(params), jax.tree.leaves(params)
    tensors = dict(zip(names, leaves, strict=True))
    message = jax.eval_shape(
      lambda x: algorithm.encode(x, self.upload), tensors
    )
    return self.messages * message.nbytes


# It takes a `Setup`, and the method's hyperparameters by name.
Factory = Callable[..., Method]


def hyperparameters(make: Factory) -> dict[str, float]:
  """Returns the default values of a method."""
  _, *parameters = inspect.signature(make).parameters.values()
  return {x.name: x.default for x in parameters}


def adamw(
  setup: Setup, lr: float, b1: float = 0.8, b2: float = 0.99
) -> optax.GradientTransformation:
  return optax.adamw(setup.schedule(lr), b1, b2, weight_decay=WEIGHT_DECAY)


def clipped(
  *parts: optax.GradientTransformation,
) -> optax.GradientTransformation:
  return optax.chain(optax.clip_by_global_norm(1.0), *parts)


def on_hidden_matrices(
  tx: optax.GradientTransformation, otherwise: optax.GradientTransformation
) -> optax.GradientTransformation:
  """Leaves the embeddings, the head and all that is not a matrix to `otherwise`."""

  def labels(params: optax.Params) -> optax.Params:
    described = algorithm.describe(params)
    tensors = (described[name] for name in algorithm.leaf_names(params))
    return jax.tree.structure(params).unflatten(
      'hidden' if x.role == 'hidden' and len(x.axes) == 2 else 'other'
      for x in tensors
    )

  return optax.partition({'hidden': tx, 'other': otherwise}, labels)
