"""What tasks on text share: a transformer, its data, its place on a mesh."""

from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax.data import corpus
from diloco_jax.data import samples
from diloco_jax.models import transformer
from diloco_jax.tasks.flax_module import FlaxModule


class TextTask:
  """A transformer on text: all but the loss.

  It says itself how activations lie on the mesh.
  """

  places_itself = True

  def __init__(
    self,
    model: transformer.ModelOptions,
    data: samples.DataOptions,
    seed: int,
    *,
    causal: bool = True,
  ):
    """Nothing is read before the first batch is asked for."""
    self.model = model
    self.data = data
    self._seed = seed
    self._module = FlaxModule(
      lambda rngs: transformer.Transformer(model, rngs, causal=causal)
    )

  def init(self, key: jax.Array) -> tuple[Any, Any]:
    """Parameters as nested dicts of f32 arrays; no other state."""
    return self._module.init(key)

  def module(self, params: Any) -> transformer.Transformer:
    """The Flax module with these parameters in it."""
    return self._module.merged(params)

  def logits(
    self, params: Any, tokens_BxL: jax.Array, dtype: Any = jnp.float32
  ) -> jax.Array:
    """[B, L, V] f32."""
    return self.module(params)(tokens_BxL, dtype)

  def batches(
    self, split: str, lease: samples.Lease | None
  ) -> Iterator[dict[str, np.ndarray]]:
    """Batches of a lease for training; the held-out text once.

    Any first batches of the held-out text are a fair and fixed sample of it,
    see `samples.held_out`.
    """
    text = corpus.load(self.data.path, self.data.tokenizer).split(split)
    if split == corpus.TEST:
      return samples.held_out(text, self.data)
    assert lease is not None
    return samples.Samples(text, self.data, lease, self._seed)

  def batch_tokens(self, batch: Any) -> int:
    """Those that are predicted."""
    if 'mask' in batch:
      return int(np.sum(batch['mask']))
    rows, length = batch['tokens'].shape
    return int(rows * (length - 1))

  def sharding_rules(self) -> dict[str, tuple[str | None, ...]]:
    """Parameter path -> mesh axis of each dimension."""
    return self._module.present({
      r'embed$': ('tensor', 'fsdp'),
      r'lm_head$': ('fsdp', 'tensor'),
      r'attention/(query|key|value)$': ('fsdp', 'tensor'),
      r'attention/output$': ('tensor', 'fsdp'),
      r'attention/(query|key|value)_bias$': ('tensor',),
      r'attention/output_bias$': (None,),
      r'mlp/(gate|up)$': ('fsdp', 'tensor'),
      r'mlp/down$': ('tensor', 'fsdp'),
      r'experts/router$': ('fsdp', None),
      r'experts/(gate|up)$': ('expert', 'fsdp', 'tensor'),
      r'experts/down$': ('expert', 'tensor', 'fsdp'),
      r'scale$': (None,),
    })  # fmt: skip
