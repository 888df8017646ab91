"""The built-in language model, with the rows of the published table.

`data.path` is a folder with `train.bin` and `val.bin`, which hold 16-bit tokens. If it
is empty, the default corpus stands in. A row has `data.sequence` tokens, and so one
target fewer. Rows do not overlap, and each worker owns one contiguous part of them.
"""

from collections.abc import Iterator
import functools
import hashlib
import itertools
import pathlib

import numpy as np

from diloco_jax.config.schema import RunConfig
from diloco_jax.data import samples
from diloco_jax.data.text import corpus as corpus_lib
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.tasks.language_model import LanguageModelTask

Batch = dict[str, np.ndarray]
FILES = {'train': 'train.bin', 'test': 'val.bin'}
DTYPE = np.dtype('<u2')
_KEY_ROWS = 1024  # So many rows identify the data.


def as_batch(rows: np.ndarray, size: int) -> Batch:
  """Pads rows with one masked target, so that fused attention gets all positions."""
  count, length = rows.shape
  tokens = np.zeros((size, length + 1), np.int32)
  mask = np.zeros((size, length), bool)
  tokens[:count, :-1], mask[:count, :-1] = rows, True
  return {'tokens': tokens, 'mask': mask}


def row_numbers(
  rows: int, lease: samples.Lease, drawn: int, seed: int
) -> Iterator[int]:
  """Yields the rows that a worker reads, from `lease.begin` on.

  Args:
    rows: The rows of all workers.
    lease: The worker and its position.
    drawn: After so many rows, it shuffles its whole part again. With 0, it first
      reads all of them.
    seed: The seed of the run.
  """
  part = rows // lease.lanes
  drawn = min(drawn or part, part)
  first, skipped = divmod(lease.begin, drawn)

  def draw(number: int) -> np.ndarray:
    rng = np.random.default_rng([seed, lease.lane, number])
    return lease.lane * part + rng.choice(part, drawn, replace=False)

  every = itertools.chain.from_iterable(map(draw, itertools.count(first)))
  return itertools.islice(every, skipped, None)


class Task(LanguageModelTask):
  """With `task_args.repeats`, a worker shuffles its rows again for every round."""

  joins_batches = True

  def __init__(self, config: RunConfig) -> None:
    super().__init__(config.model, config.data, config.seed, lora=config.lora)
    steps = 1 if config.task_args.shuffles_each_step else config.sync.period
    self._drawn = steps * config.data.batch if config.task_args.repeats else 0

  def _tokens(self, split: str) -> np.ndarray:
    if not self.data.path:
      corpus = corpus_lib.default('')
      return corpus.train if split == 'train' else corpus.test
    path = pathlib.Path(self.data.path).expanduser() / FILES[split]
    if not path.is_file() or not path.stat().st_size:
      expected = f'a local folder with {" and ".join(FILES.values())}'
      fix = 'experiments.studies.published.run writes one'
      raise UserError([Problem('data.path', self.data.path, expected, fix)])
    return np.memmap(path, DTYPE, 'r')

  def _rows(self, split: str) -> np.ndarray:
    tokens, length = self._tokens(split), self.data.sequence
    return tokens[: len(tokens) // length * length].reshape(-1, length)

  def _batch(self, rows: np.ndarray) -> Batch:
    if rows.max() >= self.model.vocab:
      expected = f'more than the largest token, {rows.max()}'
      got = str(self.model.vocab)
      raise UserError([Problem('model.vocab', got, expected, '')])
    return as_batch(rows, self.data.batch)

  def describe_data(self) -> samples.Description:
    rows = self._rows('train')
    sample = rows[:: max(1, len(rows) // _KEY_ROWS)]
    key = hashlib.sha256(sample.tobytes()).hexdigest()
    return samples.Description(key, len(rows))

  def batches(self, split: str, lease: samples.Lease | None) -> Iterator[Batch]:
    rows, size = self._rows(split), self.data.batch
    needed = size * lease.lanes if lease else 1
    if len(rows) < needed:
      got, expected = f'{len(rows)} rows of "{split}"', f'at least {needed}'
      raise UserError([Problem('data.path', got, expected, '')])
    if lease is None:
      return (
        self._batch(rows[k : k + size]) for k in range(0, len(rows), size)
      )
    numbers = row_numbers(len(rows), lease, self._drawn, self._seed)
    take = functools.partial(itertools.islice, numbers, size)
    return (self._batch(rows[list(take())]) for _ in itertools.count())
