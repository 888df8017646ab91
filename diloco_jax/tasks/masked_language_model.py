"""Prediction of hidden bytes from both sides, as BERT is trained."""

from typing import Any

import jax
import jax.numpy as jnp

from diloco_jax.data.options import MaskedDataOptions as MaskedDataOptions
from diloco_jax.models import transformer
from diloco_jax.pytrees import PyTree
from diloco_jax.tasks.text import TextTask

# Of the chosen tokens, what is shown in their place; the rest as they are.
MASKED = 0.8
RANDOM = 0.1


class MaskedLanguageModelTask(TextTask):
  """A transformer that sees both sides; the last token stands for a mask.

  Reference: BERT (arXiv 1810.04805): its objective and its shapes, in the
  layers of `models.transformer`.
  """

  has_row_keys = True  # All held-out batches must therefore get the same key.

  def __init__(
    self, model: transformer.ModelOptions, data: MaskedDataOptions, seed: int
  ):
    """Nothing is read before the first batch is asked for."""
    super().__init__(model, data, seed, causal=False)

  def loss(
    self, params: Any, state: Any, batch: Any, key: jax.Array, train: bool
  ) -> tuple[jax.Array, tuple[Any, dict[str, jax.Array]]]:
    """Mean cross-entropy in nats, of the chosen tokens.

    Held-out text has the same tokens hidden each time, whatever the batch.
    """
    tokens = batch['tokens'][:, 1:]
    if train:
      shown, chosen = self.hide(tokens, key)
    else:
      of_row = jax.vmap(jax.random.fold_in, (None, 0))
      keys = of_row(key, jnp.sum(tokens, axis=-1))
      shown, chosen = jax.vmap(self.hide)(tokens, keys)
    if 'mask' in batch:
      chosen &= batch['mask']
    (total, hits), routing = self.module(params).scores(
      shown,
      tokens,
      chosen,
      params['embed'].dtype,
      documents_BxL=self._documents(tokens),
      train=train,
    )
    # A short batch may have none.
    count = jnp.maximum(jnp.sum(chosen), 1)
    metrics = {'accuracy': hits / count}
    loss, metrics = self._with_routing(total / count, metrics, routing, train)
    return loss, (state, metrics)

  def microbatch_weight(self, batch: PyTree, key: jax.Array) -> jax.Array:
    """Returns the number of tokens over which the training loss is a mean."""
    _, chosen = self.hide(batch['tokens'][:, 1:], key)
    return jnp.sum(chosen, where=batch.get('mask'))

  def hide(
    self, tokens: jax.Array, key: jax.Array
  ) -> tuple[jax.Array, jax.Array]:
    """What the model is shown, and which tokens it is asked for.

    Args:
      tokens: integers of any shape; both results have it too.
      key: of the choice.
    """
    which, how, what = jax.random.split(key, 3)
    shape, vocab = tokens.shape, self.model.vocab
    chosen = jax.random.uniform(which, shape) < self.data.chosen
    draw = jax.random.uniform(how, shape)
    other = jax.random.randint(what, shape, 0, vocab - 1, tokens.dtype)
    hidden = jnp.where(draw < MASKED + RANDOM, other, tokens)
    hidden = jnp.where(draw < MASKED, vocab - 1, hidden)
    return jnp.where(chosen, hidden, tokens), chosen
