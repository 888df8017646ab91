"""Chooses a fixed sample of a task's held-out set and reads it."""

from collections.abc import Iterable, Iterator
import functools
import itertools
from typing import TYPE_CHECKING, NamedTuple, cast

import jax
import numpy as np

from diloco_jax.data import entry
from diloco_jax.data import options
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.tasks import built_in
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import scalars
from diloco_jax.training import validation

if TYPE_CHECKING:
  from diloco_jax.tasks.language_model import LanguageModelTask

# Text is evaluated in batches with at most this many logits on each device,
# which is 128 MiB in f32, or in single rows if one row has more.
LOGITS_MAX = 1 << 25
# A held-out set in an unknown order is counted, and may have this many batches.
COUNTED_BATCHES_MAX = 100_000
VALIDATION = (
  'validation_'  # Begins the names of the validation split's metrics.
)


def text_rows(batch: int, sequence: int, vocab: int, parts: int = 1) -> int:
  """Returns how many rows of a batch of text are evaluated at once.

  The result divides `batch`, so that one compiled program serves all rows.

  Args:
    batch: Rows in a batch of the task.
    sequence: Tokens predicted in a row.
    vocab: Size of the vocabulary.
    parts: Devices that a batch is split across. It divides `batch`.
  """
  each = batch // parts
  most = max(1, min(each, LOGITS_MAX // (sequence * vocab)))
  return parts * next(n for n in range(most, 0, -1) if each % n == 0)


def text_bytes(task: Task, batch: PyTree) -> int:
  """Returns the bytes of the text whose likelihood is the loss, or 0 if unknown."""
  if built_in.name_of(task) != 'language_model':  # It may have another loss.
    return 0
  return cast('LanguageModelTask', task).batch_bytes(batch)


def _all_batches(task: Task, parts: int, split: str) -> Iterator[PyTree]:
  batches, reader = entry.held_out(task, split), Reader(task)
  if not (built_in.is_text(task) and reader.text):
    yield from batches
    return
  data = task.data
  rows = text_rows(data.batch, data.sequence, task.model.vocab, parts)
  for batch in batches:
    for first in range(0, data.batch, rows):
      piece = {name: x[first : first + rows] for name, x in batch.items()}
      if task.batch_tokens(piece):  # the last batch ends in padding
        yield piece


def _rows(batches: Iterable[PyTree]) -> Iterator[PyTree]:
  """Yields each row of built-in batches, except those that only pad one."""
  for batch in batches:
    for k, mask in enumerate(batch['mask']):
      if mask.any():
        yield {name: x[k] for name, x in batch.items()}


def _batched(rows: Iterable[PyTree], size: int) -> Iterator[PyTree]:
  """The inverse of `_rows`. The zeros that fill the last batch are masked."""
  unread = iter(rows)
  while some := list(itertools.islice(unread, size)):
    padding = [jax.tree.map(np.zeros_like, some[0])] * (size - len(some))
    yield jax.tree.map(lambda *x: np.stack(x), *some, *padding)


class Sample(NamedTuple):
  """The batches, or with `by_rows` the rows, of a held-out set that an evaluation reads."""

  task: Task
  parts: int  # devices that a batch is split across
  indices: frozenset[int] | None  # None: the whole set
  tokens: int | None  # None: they were not counted
  split: str = 'test'
  by_rows: bool = False

  @property
  def capped(self) -> bool:
    """Whether a part of the held-out set is left out."""
    return self.indices is not None

  def batches(self) -> Iterator[PyTree]:
    """Yields the batches, and reads no further than the last of them."""
    batches = _all_batches(self.task, self.parts, self.split)
    if self.indices is None:
      return batches
    wanted, first = self.indices, next(batches)
    batches = itertools.chain([first], batches)
    units = _rows(batches) if self.by_rows else batches
    read = itertools.islice(units, max(wanted) + 1)
    chosen = (x for k, x in enumerate(read) if k in wanted)
    return _batched(chosen, len(first['mask'])) if self.by_rows else chosen


def choose(
  task: Task,
  tokens_max: int,
  parts: int = 1,
  split: str = 'test',
  *,
  by_rows: bool = True,
) -> Sample:
  """Returns a sample that is the same on every call.

  It consists of rows for built-in data, and so does not depend on the batch size.
  Other tasks' rows may be coupled, so their batches stay whole.

  Args:
    task: The task whose held-out set is sampled.
    tokens_max: The most tokens in the sample, which is never empty. 0 selects
      the whole set.
    parts: Devices that a batch is split across.
    split: The held-out split.
    by_rows: If false, built-in data is sampled in whole batches too.
  """
  if tokens_max <= 0:
    return Sample(task, parts, None, None, split)
  # Any prefix of the built-in text is a fair sample.
  # Other tasks may sort their examples, so the sample is spread over the set.
  spread = Reader(task).text is None
  by_rows = by_rows and Reader(task).pipeline is not None
  batches = _all_batches(task, parts, split)
  counts = (validation.batch_tokens(task, x) for x in batches)
  if by_rows:
    counts = (int(x['mask'].sum()) for x in _rows(batches))
  sizes: list[int] = []
  total = 0
  for size in counts:
    sizes.append(size)
    total += sizes[-1]
    if total > tokens_max and len(sizes) >= (
      COUNTED_BATCHES_MAX if spread else 2
    ):
      break
  if total <= tokens_max or len(sizes) == 1:
    return Sample(task, parts, None, total, split)

  indices = list(range(len(sizes)))
  if spread:
    count = max(1, tokens_max * len(sizes) // total)
    indices = [k * len(sizes) // count for k in range(count)]
  tokens = sum(sizes[k] for k in indices)
  while tokens > tokens_max and len(indices) > 1:
    tokens -= sizes[indices.pop()]
  return Sample(task, parts, frozenset(indices), tokens, split, by_rows)


class Selection(NamedTuple):
  """A sample of each source of a mixture, or else one with the name ''.

  Beside that one, VALIDATION names the sample of a task's validation split.
  """

  samples: dict[str, Sample]
  weights: dict[str, float]  # They sum to 1.

  @property
  def capped(self) -> bool:
    """Whether a part of any held-out set is left out."""
    return any(x.capped for x in self.samples.values())

  @property
  def tokens(self) -> int | None:
    """The tokens in all samples, or None if they were not counted."""
    return sum(x.tokens or 0 for x in self.samples.values()) or None

  def combine(self, measured: dict[str, dict[str, float]]) -> dict[str, float]:
    """Returns the weighted means of the sources' results, and `loss/NAME`."""
    if '' in measured:
      further = measured.get(VALIDATION, {}).items()
      own = 'tokens', scalars.SKIPPED_BATCHES
      return measured[''] | {
        VALIDATION + k: x for k, x in further if k not in own
      }
    weights = {name: x for name, x in self.weights.items() if x}
    means = {
      key: sum(x * measured[name][key] for name, x in weights.items())
      for key in next(iter(measured.values()))
      if key != scalars.SKIPPED_BATCHES
      and all(key in measured[name] for name in weights)
    }
    skipped = sum(x.get(scalars.SKIPPED_BATCHES, 0) for x in measured.values())
    if skipped:
      means[scalars.SKIPPED_BATCHES] = skipped
    return {
      **means,
      'tokens': sum(x['tokens'] for x in measured.values()),
      **{scalars.SOURCE_LOSS + name: x['loss'] for name, x in measured.items()},
    }


def tuning_split(task: Task) -> str:
  """Returns the further held-out split that a task declares, or ''."""
  split = getattr(task, 'tuning_split', '')
  return split if isinstance(split, str) and split != 'test' else ''


def select(
  task: Task, tokens_max: int, parts: int = 1, *, by_rows: bool = True
) -> Selection:
  """Like `choose`, but gives each source an equal share of `tokens_max`."""
  task = getattr(task, 'evaluated_task', task)  # See `assembly.workers`.
  text = Reader(task).text
  sample = functools.partial(choose, task, parts=parts, by_rows=by_rows)
  if text is None or not text.data.mixture:
    samples = {'': sample(tokens_max)}
    if split := tuning_split(task):
      samples[VALIDATION] = sample(tokens_max, split=split)
    return Selection(samples, {'': 1.0})
  splits = text.held_out_splits()
  each = max(1, tokens_max // len(splits)) if tokens_max > 0 else 0
  return Selection(
    {name: sample(each, split=split) for name, split in splits.items()},
    {x.name: x.weight for x in options.sources(text.data)},
  )
