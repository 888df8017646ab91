"""What tasks on text share: a transformer, its data, its place on a mesh."""

from collections.abc import Callable, Iterator
import copy
import dataclasses
from typing import Any

from flax import traverse_util
import jax
import jax.numpy as jnp
from jax.sharding import AbstractMesh
from jax.typing import DTypeLike
import numpy as np

from diloco_jax.data import samples
from diloco_jax.data.text import corpus
from diloco_jax.data.text import mixture
from diloco_jax.data.text import order
from diloco_jax.data.text import text_data
from diloco_jax.data.text import token_cache
from diloco_jax.data.text import tokenizer
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.models import attention
from diloco_jax.models import kernel_check
from diloco_jax.models import lora as lora_lib
from diloco_jax.models import transformer
from diloco_jax.models.options import LORA_SUFFIX
from diloco_jax.models.options import LoraOptions
from diloco_jax.protocol import mixing
from diloco_jax.pytrees import PyTree
from diloco_jax.tasks.flax_module import FlaxModule


def _is_base(path: str) -> bool:
  return not lora_lib.is_adapter(path)


class TextTask:
  """A transformer on text: all but the loss.

  It says itself how activations lie on the mesh.
  """

  places_itself = True
  lora = LoraOptions()
  _text_data: text_data.TextData | None = None
  _earlier: order.Mixtures = ()
  # The mangled name cannot collide with an attribute of a user's subclass.
  __starts: tuple[mixture.Start, ...] = ()

  def __init__(
    self,
    model: transformer.ModelOptions,
    data: samples.DataOptions,
    seed: int,
    *,
    causal: bool = True,
    lora: LoraOptions | None = None,
  ):
    """Nothing is read before the first batch is asked for."""
    self.model = model
    self.data = data
    self._seed = seed
    self._causal = causal
    if lora is not None and lora.rank:
      self.lora = lora
      self.is_frozen = _is_base
      self.casts_frozen = True
    self._module = FlaxModule(
      lambda rngs: transformer.Transformer(
        model, rngs, causal=causal, lora=lora
      )
    )

  def init(self, key: jax.Array) -> tuple[Any, Any]:
    """Parameters as nested dicts of f32 arrays; no other state."""
    params, state = self._module.init(key)
    if self.lora.base_dtype == 'bfloat16':
      params = traverse_util.path_aware_map(
        lambda path, x: x.astype(jnp.bfloat16) if _is_base(path[-1]) else x,
        params,
      )
    return params, state

  def compute_dtype(self, params: PyTree) -> DTypeLike:
    """Returns the type of the trained parameters, in which products are made."""
    if not self.lora.rank:
      return jnp.dtype(params['embed'].dtype)
    owner, name = self.lora.paths[0].split('/')
    return jnp.dtype(params['layers']['0'][owner][name + LORA_SUFFIX].dtype)

  def module(self, params: Any) -> transformer.Transformer:
    """The Flax module with these parameters in it."""
    return self._module.merged(params)

  def logits(
    self, params: Any, tokens_BxL: jax.Array, dtype: Any = jnp.float32
  ) -> jax.Array:
    """[B, L, V] f32."""
    return self.module(params)(tokens_BxL, dtype)

  def _with_routing(
    self,
    loss: jax.Array,
    metrics: dict[str, jax.Array],
    routing: jax.Array,
    train: bool,
  ) -> tuple[jax.Array, dict[str, jax.Array]]:
    """Adds the experts' balancing loss and their share of dropped choices."""
    if not self.model.experts:
      return loss, metrics
    balance, dropped = routing
    if train:
      loss += self.model.balance * balance
    return loss, metrics | {'dropped_share': dropped / self.model.depth}

  def attention_kernel(
    self, mesh: AbstractMesh, dtype: DTypeLike
  ) -> attention.Choice:
    """Returns the kernel of a training step; see `attention.choose`."""
    return attention.choose(
      self.model,
      self.data.sequence,
      dtype,
      mesh,
      masks_documents=self.data.mask_documents or self.has_chat,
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
      masks_documents=self.data.mask_documents or self.has_chat,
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
      self._text_data = text_data.TextData(
        self.data, self.model.vocab, self._end_token()
      )
    return self._text_data

  def prepare(
    self, progress: Callable[[token_cache.Progress], None] | None = None
  ) -> list[str]:
    """Builds the token caches, and returns what was read from each source."""
    lines = self._current_text_data().prepare(progress)
    if self.has_chat and not self._causal:
      fix = 'use the task language_model, or name a text field in data.field'
      raise UserError([Problem('data.path', 'chat data', 'text', fix)])
    return lines

  @property
  def has_chat(self) -> bool:
    """Whether the data has been prepared, and holds conversations."""
    return self._text_data is not None and self._text_data.has_chat

  def data_warnings(self) -> list[str]:
    """Returns what is probably wrong with the prepared data."""
    return list(self._current_text_data().warnings())

  def undeclared_tokens(self) -> tuple[bool, bool, bool]:
    """Returns the last three fields of `provenance.Fingerprint`."""
    data, has_begin = self._current_text_data(), False
    if data.has_token_files:
      offered = tokenizer.offered_prefix(tokenizer.load(self.data.tokenizer))
      has_begin = bool(offered) and data.has_token(offered[0])
    return data.lacks_tokenizer(), data.assumes_bytes(), has_begin

  def check_mask(self) -> None:
    """Raises UserError if `data.mask_documents` finds no end in the prepared data."""
    data, end = self._current_text_data(), self._end_token()
    if end is None or self.has_chat:
      return
    is_appended = end == tokenizer.of_data(self.data).end
    if (data.has_token_files or not is_appended) and not data.has_token(end):
      problem = Problem(
        'data.mask_documents',
        f'data without the end token {end}, so nothing would be masked',
        '',
        'set data.end_token to the id that separates your documents, or turn it off',
      )
      raise UserError([problem])

  @property
  def order_seed(self) -> int:
    """The seed of the order of its training rows."""
    return self._seed

  def fingerprint(self) -> str:
    """Returns a hash of the tokens and, in a mixture, of the weights."""
    return self._current_text_data().fingerprint()

  def training_rows(self) -> dict[str, int]:
    """Returns the sequences in one epoch of each source, by name."""
    return self._current_text_data().rows()

  def describe_data(self) -> samples.Description:
    """Returns the key and the number of training rows; see `base.Task`."""
    return samples.Description(
      self.fingerprint(), sum(self.training_rows().values())
    )

  def training_key(self) -> str:
    """Like `fingerprint`, without the held-out data and the mixture's weights."""
    return self._current_text_data().training_key()

  def source_keys(self) -> list[str]:
    """Returns the `training_key` of each source that is trained on."""
    return self._current_text_data().source_keys()

  def with_sources_at(self, positions: mixing.Positions) -> 'TextTask':
    """Returns the task whose sources continue from these positions."""
    task = copy.copy(self)
    task.__starts = tuple(
      mixture.Start(samples.reseeded(self._seed, x.shuffle), x.number, x.counts)
      for x in positions
    )
    return task

  def with_shuffle(
    self, shuffle: int, earlier: order.Mixtures = ()
  ) -> 'TextTask':
    """Returns the task with another order, for a fixed number of data shards."""
    task = copy.copy(self)
    task._seed = samples.reseeded(self._seed, shuffle)
    task._earlier = earlier
    task.data = dataclasses.replace(self.data, first_shards=0)
    return task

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
    return self._current_text_data().training(
      lease, self._seed, self._earlier, self.__starts
    )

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
