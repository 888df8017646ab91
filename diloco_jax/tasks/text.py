"""What tasks on text share: a transformer, its data, its place on a mesh."""

from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import AbstractMesh
from jax.typing import DTypeLike
import numpy as np

from diloco_jax.data import corpus
from diloco_jax.data import samples
from diloco_jax.data import text_data
from diloco_jax.data import token_cache
from diloco_jax.data import tokenizer
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.models import attention
from diloco_jax.models import kernel_check
from diloco_jax.models import transformer
from diloco_jax.tasks.flax_module import FlaxModule


class TextTask:
  """A transformer on text: all but the loss.

  It says itself how activations lie on the mesh.
  """

  places_itself = True
  _text_data: text_data.TextData | None = None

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
    self._causal = causal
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

  def attention_kernel(
    self, mesh: AbstractMesh, dtype: DTypeLike
  ) -> attention.Choice:
    """Returns the kernel of a training step; see `attention.choose`."""
    return attention.choose(
      self.model,
      self.data.sequence,
      dtype,
      mesh,
      masks_documents=self.data.mask_documents,
      train=True,
    )

  def attention_error(self, kernel: str, dtype: DTypeLike) -> float:
    """Returns how far a kernel is from plain attention; see `kernel_check`."""
    return kernel_check.error(
      kernel,
      self.model,
      dtype,
      length=self.data.sequence,
      causal=self._causal,
      masks_documents=self.data.mask_documents,
    )

  def _documents(self, tokens_BxL: jax.Array) -> jax.Array | None:
    """Numbers the documents in each row, if attention stays within them."""
    end = self._end_token()
    return None if end is None else attention.document_ids(tokens_BxL, end)

  def _end_token(self) -> int | None:
    if not self.data.mask_documents:
      return None
    end: int | None = self.data.end_token
    if end == -1:
      end = tokenizer.load(self.data.tokenizer).end
    if end is None:
      problem = Problem(
        'data.mask_documents',
        f'a tokenizer without an end token: {self.data.tokenizer or "bytes"}',
        'one that marks the ends of documents',
        'set data.end_token to the id that separates your documents',
      )
      raise UserError([problem])
    if end >= self.model.vocab:
      expected = f'an id below model.vocab = {self.model.vocab}'
      raise UserError([Problem('data.end_token', str(end), expected, '')])
    return end

  def _current_text_data(self) -> text_data.TextData:
    if self._text_data is None or self._text_data.options != self.data:
      self._text_data = text_data.TextData(self.data, self.model.vocab)
    return self._text_data

  def prepare(
    self, progress: Callable[[token_cache.Progress], None] | None = None
  ) -> list[str]:
    """Builds the token caches, and returns what was read from each source."""
    self._end_token()  # A missing one is reported before the corpus is read.
    return self._current_text_data().prepare(progress)

  def fingerprint(self) -> str:
    """Returns a hash of the tokens and, in a mixture, of the weights."""
    return self._current_text_data().fingerprint()

  def held_out_splits(self) -> dict[str, str]:
    """Returns the split for `batches` of each source of a mixture, by name."""
    return self._current_text_data().held_out_splits()

  def batches(
    self, split: str, lease: samples.Lease | None
  ) -> Iterator[dict[str, np.ndarray]]:
    """Batches of a lease for training; the held-out text once.

    Any first batches of the held-out text are a fair and fixed sample of it,
    see `samples.held_out`.
    """
    if split != corpus.TRAIN:
      return self._current_text_data().held_out(split)
    assert lease is not None
    return self._current_text_data().training(lease, self._seed)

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
