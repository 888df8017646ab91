"""Next-token prediction by a decoder-only transformer."""

from collections.abc import Sequence
import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax.data.text import mixture
from diloco_jax.data.text import token_bytes
from diloco_jax.data.text import tokenizer
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.models import transformer
from diloco_jax.pytrees import PyTree
from diloco_jax.tasks.text import TextTask

SAMPLE_PROMPT = 'def '
SAMPLE_TEMPERATURE = 0.7
# A sampled text is written in a buffer of a multiple of this many tokens, so
# that prompts of different lengths share one compiled program.
BUFFER_TOKENS = 128

UNKNOWN_VOCABULARY = Problem(
  'the prompt',
  'text for a model whose tokenizer is unknown',
  '',
  'name it with data.tokenizer or --tokenizer, or name bytes if the tokens are bytes',
)


class LanguageModelTask(TextTask):
  """A language model on text, by default of bytes."""

  lacks_tokenizer = False  # `load` sets it if the vocabulary is unknown.
  has_begin = False  # `load` sets it to that of `model_record.Record`.

  @property
  def prefix(self) -> list[int]:
    """The tokens that have preceded each document in training."""
    known = tokenizer.load(self.data.tokenizer)
    find = tokenizer.offered_prefix if self.has_begin else tokenizer.prefix
    return find(known)

  def loss(
    self, params: Any, state: Any, batch: Any, key: jax.Array, train: bool
  ) -> tuple[jax.Array, tuple[Any, dict[str, jax.Array]]]:
    """Mean cross-entropy in nats a token, of those in the batch's mask.

    Matrices are multiplied in the dtype of the parameters: the trainer casts
    them where mixed precision is asked for.
    """
    del key
    inputs, targets = batch['tokens'][:, :-1], batch['tokens'][:, 1:]
    mask = batch.get('mask')
    mask = jnp.broadcast_to(True if mask is None else mask, targets.shape)
    (total, hits), routing = self.module(params).scores(
      inputs,
      targets,
      mask,
      self.compute_dtype(params),
      documents_BxL=batch.get('documents', self._documents(inputs)),
      train=train,
    )
    count = jnp.sum(mask, dtype=jnp.float32)
    metrics = {'accuracy': hits / count}
    loss, metrics = self._with_routing(total / count, metrics, routing, train)
    return loss, (state, metrics)

  def batch_bytes(self, batch: mixture.Batch) -> int:
    """Returns the UTF-8 length of the text that a batch predicts, or 0 if unknown."""
    if self._current_text_data().lacks_tokenizer():
      return 0
    lengths = token_bytes.lengths(tokenizer.load(self.data.tokenizer))
    if lengths is None:
      return 0
    sizes = lengths.of_targets(batch['tokens'])
    return int(sizes.sum(where=np.asarray(batch.get('mask', True), bool)))

  def sample(
    self,
    params: Any,
    count: int,
    key: jax.Array,
    *,
    prompt: str = SAMPLE_PROMPT,
    temperature: float = SAMPLE_TEMPERATURE,
  ) -> str:
    """The prompt, and `count` tokens that the model writes after it.

    The result is empty if the task reads token files without a tokenizer, and
    for the default prompt after training on chat data.

    Args:
      params: of the model.
      count: tokens to write.
      key: of the draws.
      prompt: not empty.
      temperature: divides the logits; 0: always the likeliest token.
    """
    data = self._text_data
    if self.lacks_tokenizer or (
      data is not None
      and (
        data.lacks_tokenizer() or (data.has_chat and prompt == SAMPLE_PROMPT)
      )
    ):
      return ''
    return self.generate(params, prompt, count, key, temperature=temperature)

  def generate(
    self,
    params: PyTree,
    prompt: str,
    count: int,
    key: jax.Array,
    *,
    temperature: float = SAMPLE_TEMPERATURE,
    context: int = 0,
    stop_at_end: bool = False,
  ) -> str:
    """Returns the prompt and its continuation, decoded with a KV cache.

    Args:
      params: The parameters of the model.
      prompt: Text of at least one token.
      count: The number of tokens to generate.
      key: The random key.
      temperature: Divides the logits; 0 selects the most likely token.
      context: The most tokens that the model sees; 0 means `data.sequence`.
        Beyond it, each token needs a full pass over a sliding window.
      stop_at_end: Whether the end-of-text token ends the text early.
    """
    if self.lacks_tokenizer:
      raise UserError([UNKNOWN_VOCABULARY])
    known = tokenizer.of_data(self.data)
    start, begin = list(known.encode([prompt])[0]), self.prefix
    start = start if start[: len(begin)] == begin else begin + start
    stops = [known.end] if stop_at_end and known.end is not None else []
    written = self.continue_tokens(
      params,
      start,
      count,
      key,
      temperature=temperature,
      context=context,
      stops=stops,
    )
    return known.decode(start + written)

  def continue_tokens(
    self,
    params: PyTree,
    start: Sequence[int],
    count: int,
    key: jax.Array,
    *,
    temperature: float,
    context: int = 0,
    stops: Sequence[int] = (),
  ) -> list[int]:
    """Like `generate` for ids; returns the new ones, up to one of `stops`."""
    assert start, 'the model needs a token to begin with'
    end = len(start) + count
    buffer = np.zeros(_padded(end), np.int32)
    buffer[: len(start)] = start
    # Longer windows than those of training hold positions never seen.
    window = min(context or self.data.sequence, len(buffer))
    stop = np.array([-1, *stops], np.int32)
    known = tokenizer.of_data(self.data)
    plan = _Plan(
      window=window,
      prefill=min(window, _padded(len(start))),
      slides=end - 1 > window,
      vocab=max(known.size, (known.end or 0) + 1),
    )
    written, length = _write(
      self, plan, params, buffer, len(start), end, stop, key,
      np.float32(temperature),
    )  # fmt: skip
    return np.asarray(written)[len(start) : int(length)].tolist()


def _padded(tokens: int) -> int:
  return -(-tokens // BUFFER_TOKENS) * BUFFER_TOKENS


class _Plan(NamedTuple):
  """The static sizes for which generation is compiled."""

  window: int  # positions in the cache
  prefill: int  # positions that enter the cache in one pass
  slides: bool  # whether the text outgrows the window
  vocab: int  # tokens of the tokenizer; the model may have more


@functools.partial(jax.jit, static_argnums=(0, 1))
def _write(
  task: LanguageModelTask,
  plan: _Plan,
  params: Any,
  text: jax.Array,
  start: jax.Array,
  end: jax.Array,
  stop: jax.Array,
  key: jax.Array,
  temperature: jax.Array,
) -> tuple[jax.Array, jax.Array]:
  """Fills text[start:end], or until `stop`; returns the text and its length."""

  def append(
    text: jax.Array, position: jax.Array, logits: jax.Array
  ) -> jax.Array:
    logits = logits[: plan.vocab]
    draw = jax.random.categorical(
      jax.random.fold_in(key, position),
      logits / jnp.where(temperature > 0, temperature, 1),
    )
    token = jnp.where(temperature > 0, draw, jnp.argmax(logits))
    return text.at[position].set(token.astype(text.dtype))

  def unfinished(state: PyTree) -> jax.Array:
    text, position, *_ = state
    stopped = (position > start) & jnp.any(text[position - 1] == stop)
    return (position < end) & ~stopped

  def cached_step(state: PyTree) -> PyTree:
    text, position, cache = state
    last = text[position - 1][None, None]
    logits, cache = task.module(params).decode(last, cache, position - 1)
    return append(text, position, logits[0, 0]), position + 1, cache

  def sliding_step(state: PyTree) -> PyTree:
    text, position = state
    seen = jax.lax.dynamic_slice(
      text, (position - plan.window,), (plan.window,)
    )
    logits = task.logits(params, seen[None])
    return append(text, position, logits[0, -1]), position + 1

  # The padding after the prompt is overwritten before anything attends to it.
  cache = transformer.empty_cache(task.model, 1, plan.window)
  _, cache = task.module(params).decode(
    text[None, : plan.prefill], cache, jnp.int32(0)
  )
  text, position, _ = jax.lax.while_loop(
    lambda state: unfinished(state) & (state[1] <= plan.window),
    cached_step,
    (text, start, cache),
  )
  if plan.slides:
    return jax.lax.while_loop(unfinished, sliding_step, (text, position))
  return text, position
