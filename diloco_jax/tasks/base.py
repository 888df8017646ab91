"""The interface between a task and everything else."""

from collections.abc import Iterator
from typing import Any, Protocol

import jax

# The members of a task that decide a run's result: those whose programs a sweep
# traces, and the others.
TRACED_MEMBERS = ('init', 'loss', 'inner_optimizer')
OTHER_MEMBERS = (
  'batches', 'batch_tokens', 'describe_data', 'is_frozen', 'joins_batches',
  'microbatch_weight', 'places_itself', 'sharding_rules', 'tuning_split',
)  # fmt: skip


class Task(Protocol):
  """The model, the loss and the data of a run.

  A task may also have these members:

  `inner_optimizer(inner_options)`
    Returns an Optax transformation that replaces the default one, including its
    learning rate. Its `update` may take the inner step as the argument `index`.
  `sharding_rules()`
    Maps patterns of parameter paths to a mesh axis for each dimension: 'data',
    'fsdp', 'tensor', 'expert' or None. A parameter without a rule is replicated.
  `places_itself`
    Is true if `loss` shards its own activations on the mesh in JAX's context.
    Otherwise, parameters are gathered along 'fsdp' before it is called.
  `batch_tokens(batch)`
    Returns the number of tokens. The default is the leading dimension.
  `microbatch_weight(batch, key)`
    Returns the traced number of terms in the training loss, where `batch_tokens`
    cannot know it.
  `joins_batches`
    Is true if data parallelism may give `loss` the concatenated batches of its
    workers, and false if rows refer to each other. By default, that is checked.
  `is_frozen(path)`
    Returns whether a parameter is left out of training and merging.
  `describe_data()`
    Returns a key and the number of rows, as `samples.describe` does. Only islands
    with the same key divide their data, and `data.epochs` needs it.
  `tuning_split`
    Names a further held-out split of `batches`, on which `tune` then selects. Its
    metrics are reported as `eval_validation_loss` and so on.
  `sample(params, count, key)`
    Returns generated text.
  """

  def init(self, key: jax.Array) -> tuple[Any, Any]:
    """(params, state): pytrees of arrays; state (BatchNorm) is not merged."""
    ...

  def loss(
    self, params: Any, state: Any, batch: Any, key: jax.Array, train: bool
  ) -> tuple[jax.Array, tuple[Any, dict[str, jax.Array]]]:
    """(scalar, (new state, metrics)) of a batch."""
    ...

  def batches(self, split: str, lease: Any) -> Iterator[Any]:
    """Batches of NumPy arrays: of a lease of 'train', or all of 'test'."""
    ...
