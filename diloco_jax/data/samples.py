"""Batches from a lease, with a saveable position; windows of text.

Shapes in names: B windows in a batch, S tokens predicted in a window.

Sample i of a run is a window of the text; every epoch is another seeded
permutation of all windows. Lane m of a run owns the samples i with
i % lanes == m, so islands never train on the same sample in one epoch.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence, Sized
import contextlib
import functools
import itertools
import math
import mmap
import sys
from typing import Any, NamedTuple

from grain import python as grain
import numpy as np
import numpy.typing as npt

from diloco_jax.data import client_draws
from diloco_jax.data import grain_epochs
from diloco_jax.data import shuffled_order
from diloco_jax.data import source_key
from diloco_jax.data import sources
from diloco_jax.data.options import DataOptions as DataOptions
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.pytrees import PyTree

_COLLATE = 'give samples.Batches a collate function that pads or converts them'


class Lease(NamedTuple):
  """A range of the samples of one data shard.

  Attributes:
    lane: The index of the data shard.
    lanes: The number of data shards.
    begin: The first sample, counted within the shard.
    end: The sample after the last one, or -1 for no limit.
  """

  lane: int
  lanes: int
  begin: int
  end: int


class Description(NamedTuple):
  """What a task's `describe_data` returns."""

  key: (
    str  # Islands with the same key must have the same rows in the same order.
  )
  rows: int  # The training samples in one epoch.


def describe(source: grain.RandomAccessDataSource) -> Description:
  """Describes a source of `Batches` by its length and 1,024 of its samples.

  What random augmentation changes is left out, with a warning if nothing else
  identifies the data. Sources that differ only in other samples need keys of
  your own.
  """
  return Description(source_key.of(source), len(source))


def reseeded(seed: int, shuffle: int) -> int:
  """Returns the seed of a run's data set. The first one has the run's seed."""
  return (seed + shuffle * 0x9E3779B1) % 2**32


class Windows(grain.RandomAccessDataSource):
  """Windows of `sequence + 1` tokens; each overlaps the next by one."""

  def __init__(self, text: np.ndarray, sequence: int):
    self._text = text
    self._sequence = sequence

  def __len__(self) -> int:
    return max(0, (len(self._text) - 1) // self._sequence)

  def __getitem__(self, index: int) -> np.ndarray:
    start = int(index) * self._sequence
    return self._text[start : start + self._sequence + 1]

  def __reduce__(self) -> Any:
    text = self._text
    if isinstance(text, np.memmap) and isinstance(text.base, mmap.mmap):
      return _mapped, (str(text.filename), self._sequence)
    return Windows, (text, self._sequence)


def _mapped(file: str, sequence: int) -> Windows:
  """In another process, which shares the pages of the file."""
  return Windows(np.load(file, mmap_mode='r'), sequence)


def _check_size(windows: Windows, needed: int) -> None:
  if len(windows) < needed:
    raise UserError(
      [
        Problem(
          'data.path',
          f'text for {len(windows)} windows',
          f'at least {needed}',
          'use more text, or a smaller data.sequence or data.batch',
        )
      ]
    )


def _form(
  row: PyTree, path: str = ''
) -> dict[str, tuple[tuple[int, ...], str]]:
  """Returns the shape and dtype of each field of a row. A nested one is an object."""
  if isinstance(row, tuple) and not path:
    row = dict(enumerate(row))
  if isinstance(row, Mapping) and not path:
    form = {}
    for name, x in row.items():
      form |= _form(x, str(name))
    return form
  try:
    array = np.asarray(row)
  except ValueError as e:
    where = f'data, {path}' if path else 'data'
    problem = Problem(where, 'parts of different shapes', 'an array', _COLLATE)
    raise UserError([problem]) from e
  is_text = array.dtype.kind in 'SU'  # Its dtype includes its length.
  return {path: (array.shape, 'text' if is_text else array.dtype.name)}


def _stack(values: Sequence[PyTree]) -> PyTree:
  if isinstance(values[0], Mapping):
    return {name: _stack_field([x[name] for x in values]) for name in values[0]}
  return np.stack(values)


def _stack_field(values: Sequence[PyTree]) -> PyTree:
  """Nested dictionaries that differ, such as metadata, stay objects."""
  if isinstance(values[0], Mapping):
    with contextlib.suppress(ValueError, KeyError):
      return _stack(values)
  return np.stack(values)


def stacked(rows: list[PyTree]) -> PyTree:
  """Stacks samples into a batch of the same structure, with arrays [B, ...].

  A sample is an array, a dictionary, which may be nested, or a tuple of those.
  Within it, a list or a tuple is one array.
  """
  if isinstance(rows[0], tuple):
    make = getattr(rows[0], '_make', tuple)  # A named tuple keeps its class.
    return make(_stack_field(x) for x in zip(*rows, strict=True))
  return _stack(rows)


class _Collating(Iterator[dict[str, np.ndarray]]):
  """Makes batches of the samples of a source."""

  lane: int
  _collate: Callable[[list[PyTree]], PyTree]
  _is_stacked = False
  _form: PyTree = None  # Of every sample.

  def _gathered(
    self, source: PyTree, indices: Sequence[int], positions: range
  ) -> dict[str, np.ndarray]:
    """Returns a batch of these rows. An error names their position in the shard."""
    if (
      self._is_stacked and type(source) is sources.Arrays and source.is_numeric
    ):
      return source.take(indices)
    rows = []
    for k, index in zip(positions, indices, strict=True):
      row = source[index]
      if self._is_stacked:
        self._check(k, row)
      rows.append(row)
    return self._collate(rows)

  def _check(self, k: int, row: Any) -> None:
    """Raises UserError where a sample is not like those before it."""
    form = _form(row)
    if self._form is None:
      self._form = form
    if form != self._form:
      where = f'data, sample {k} of island {self.lane}'
      names = sorted(form.keys() | self._form.keys())
      differing = [x for x in names if form.get(x) != self._form.get(x)]
      raise UserError(
        [
          Problem(
            f'{where}, {name}' if name else where,
            _said(form.get(name)),
            f'{_said(self._form.get(name))}, as before',
            _COLLATE,
          )
          for name in differing
        ]
      )


class Batches(_Collating):
  """Training batches of one lease, from anything with a length and items.

  `position` is the next sample of the lane: a lease that begins there, or
  setting it, goes on with the same batches; `lane` may be set too. Another
  process gets the source as its class is pickled.
  """

  # A subclass need not call this constructor.
  _source: grain.RandomAccessDataSource | None = None

  def __init__(
    self,
    source: Any,
    batch: int,
    lease: Lease,
    seed: int,
    collate: Callable[[list[Any]], PyTree] = stacked,
  ):
    """One lease's part of a source.

    Args:
      source: has `__len__` and `__getitem__`: a list, an array, a data set.
        A Grain data set draws new augmentations in each epoch.
      batch: samples in each batch.
      lease: which samples.
      seed: of the order.
      collate: Makes a batch from a list of `batch` samples of any kind. The
        default needs samples with equal shapes and dtypes.

    Raises:
      UserError: The source is empty, or is a stream.
    """
    self._set_lease(batch, lease)
    if not isinstance(source, Sized):
      problem = Problem(
        'samples.Batches',
        f'a source of type {type(source).__name__}, which has no length',
        'one with __len__ and __getitem__',
        'yield the batches of a stream from `batches` yourself, from shard lease.lane',
      )
      raise UserError([problem])
    if not len(source):
      where = f'data of island {lease.lane}'
      raise UserError([Problem(where, '0 samples', 'at least one', '')])
    self._source = source
    self._collate = collate
    self._is_stacked = collate is stacked
    self._made_of = (source, batch, lease, seed, collate)
    # A Grain data set sees the epoch, whereas other sources only need a row's index.
    is_plain = (
      not isinstance(source, grain.MapDataset) and len(source) < sys.maxsize
    )
    shuffled = grain_epochs.shuffled(source, seed)  # It also checks the seed.
    self._dataset = None if is_plain else shuffled

  # Unlike `property`, this lets a subclass have an attribute of the same name.
  @functools.cached_property
  def source(self) -> grain.RandomAccessDataSource | None:
    """The source that the constructor was given, or None if there is none."""
    return self._source

  def _set_lease(self, batch: int, lease: Lease) -> None:
    assert 0 <= lease.lane < lease.lanes, lease
    self.batch = batch
    self.lane, self.lanes = lease.lane, lease.lanes
    self._end = lease.end
    self.position = lease.begin  # next sample of the lane

  def __reduce__(self) -> Any:
    state = {'lane': self.lane, 'position': self.position, '_form': self._form}
    return Batches, self._made_of, state

  def __next__(self) -> dict[str, np.ndarray]:
    stop = self.position + self.batch
    if 0 <= self._end < stop:
      raise StopIteration
    batch = self._batch_at(range(self.position, stop))
    self.position = stop
    return batch

  def _batch_at(self, positions: range) -> dict[str, np.ndarray]:
    """Returns the samples at these positions of the current lane."""
    source, lanes = self._dataset, self.lanes
    first, stop = (
      x * lanes + self.lane for x in (positions.start, positions.stop)
    )
    indices: Sequence[int] = range(first, stop, lanes)
    if source is None:
      source, _, _, seed, _ = self._made_of
      indices = shuffled_order.of(len(source), seed)(indices)
    return self._gathered(source, indices, positions)


class Clients(_Collating):
  """Training batches of sampled clients, as in cross-device federated learning.

  An island reads one client for `steps` batches, which are a *round*, and then draws
  another. In each round, all islands have different clients. The client's samples are
  shuffled, and repeat if it has fewer than the round needs.

  Example:
    >>> clients = [sources.Arrays(client=np.full(5, k)) for k in range(100)]
    >>> batches = samples.Clients(clients, 4, samples.Lease(0, 10, 0, -1), 0, steps=2)
    >>> first, second, third = (next(batches)['client'][0] for _ in range(3))
    >>> bool(first == second != third)
    True
  """

  # It has no attribute `lanes`, so the syncer never lends it another island's samples.

  def __init__(
    self,
    clients: Sequence[grain.RandomAccessDataSource],
    batch: int,
    lease: Lease,
    seed: int,
    *,
    steps: int,
    sizes: npt.ArrayLike | None = None,
    collate: Callable[[list[PyTree]], PyTree] = stacked,
  ) -> None:
    """Reads no client yet.

    Args:
      clients: Has `__len__`, and a `__getitem__` that returns a source as for
        `Batches`. It may load or make that source when it is asked for.
      batch: The samples in each batch.
      lease: The island's data shard, and its position in it.
      seed: Decides the clients and the order of their samples.
      steps: The batches of a round, which are usually the period. Pass a number,
        because `config.sync.period` is another one with data parallelism.
      sizes: A weight for each client. A draw is then in proportion to the weights of
        the clients that the round has not drawn yet.
      collate: Makes a batch from a list of samples, as for `Batches`.

    Raises:
      UserError: An argument is invalid, or there are fewer clients than islands.
    """
    self._draws = client_draws.Draws(clients, sizes, seed, lease.lane)
    for name, x in ('batch', batch), ('steps', steps):
      if not isinstance(x, int | np.integer) or x < 1:
        where = f'samples.Clients, {name}'
        raise UserError([Problem(where, repr(x), 'a positive integer', '')])
    self.batch, self.lane, self.position = batch, lease.lane, lease.begin
    self._clients, self.steps, self._end = clients, steps, lease.end
    self._collate, self._is_stacked = collate, collate is stacked
    # Rounds begin this many batches after the multiples of `steps`. Each phase has its
    # own draws, so that no round repeats the batches of one that was cut short.
    self.phase = 0
    self._visit: tuple[int, PyTree, np.ndarray] | None = None

  def __getstate__(self) -> dict[str, object]:
    return vars(self) | {
      '_visit': None
    }  # A data worker opens the client itself.

  def _round(self, number: int) -> tuple[PyTree, np.ndarray]:
    """Returns the source of a round's client, and the rows that the round reads."""
    if self._visit is None or self._visit[0] != number:
      client = self._draws.client(number, self.phase)
      source = self._clients[client]
      if not isinstance(source, Sized) or not len(source):
        where = f'samples.Clients, client {client} of island {self.lane}'
        fix = 'leave it out, or give it a weight of 0 in sizes'
        raise UserError([Problem(where, 'no samples', 'at least one', fix)])
      rows = self._draws.rows(number, len(source), self.steps * self.batch)
      self._visit = number, source, rows
    return self._visit[1:]

  def __next__(self) -> dict[str, np.ndarray]:
    if 0 <= self._end < self.position + self.batch:
      raise StopIteration
    taken = self.position // self.batch + -self.phase % self.steps
    number, step = divmod(taken, self.steps)
    source, rows = self._round(number)
    positions = range(self.position, self.position + self.batch)
    own = rows[(step * self.batch + np.arange(self.batch)) % len(rows)]
    batch = self._gathered(source, own.tolist(), positions)
    self.position = positions.stop
    return batch


def _said(form: tuple[tuple[int, ...], str] | None) -> str:
  return 'nothing' if form is None else f'{form[1]} of shape {form[0]}'


class Samples(Batches):
  """Of text: {'tokens': [B, S + 1] int32}."""

  def __init__(
    self,
    text: np.ndarray,
    options: DataOptions,
    lease: Lease,
    seed: int,
  ):
    windows = Windows(text, options.sequence)
    _check_size(windows, options.batch * lease.lanes)
    super().__init__(windows, options.batch, lease, seed, _tokens)


def _tokens(rows: list[np.ndarray]) -> dict[str, np.ndarray]:
  return {'tokens': np.stack(rows).astype(np.int32)}


def held_out(
  text: np.ndarray, options: DataOptions
) -> Iterator[dict[str, np.ndarray]]:
  """Batches of held-out text: each token but the first is predicted once.

  The order is fixed and spreads over the text, so that any first batches are
  a fair sample of it; it depends on neither seed nor batch size.

  Args:
    text: [tokens].
    options: window and batch.

  Yields:
    {'tokens': [B, S + 1] int32, 'mask': [B, S] bool}. Every batch has the
    same shape; what only fills up the end of the text, or the last batch, is
    masked.

  Raises:
    UserError: no token to predict.
  """
  sequence = options.sequence
  if len(text) < 2:
    _check_size(Windows(text, sequence), 1)
  spans = held_out_spans(len(text), sequence)
  while chosen := list(itertools.islice(spans, options.batch)):
    yield padded([text[x.start : x.stop] for x in chosen], options)


def held_out_spans(length: int, sequence: int) -> Iterator[range]:
  """Yields the windows of a held-out text in the order of evaluation."""
  windows = -(-(length - 1) // sequence)
  stride = _spreading_stride(windows)
  for k in range(windows):
    start = k * stride % windows * sequence
    yield range(start, min(start + sequence + 1, length))


def padded(
  rows: Sequence[np.ndarray], options: DataOptions
) -> dict[str, np.ndarray]:
  """Returns windows as a full batch, with a mask that excludes the padding."""
  tokens_BxS1 = np.zeros((options.batch, options.sequence + 1), np.int32)
  mask_BxS = np.zeros((options.batch, options.sequence), bool)
  for k, row in enumerate(rows):
    tokens_BxS1[k, : len(row)] = row
    mask_BxS[k, : len(row) - 1] = True
  return {'tokens': tokens_BxS1, 'mask': mask_BxS}


def _spreading_stride(count: int) -> int:
  """A step that visits each of `count` places once, evenly from the start.

  The golden section's multiples fill a circle most evenly; a neighbour of it
  that has no divisor in common with `count` comes back only at the end.
  """
  stride = max(1, round(count * (5**0.5 - 1) / 2))
  while math.gcd(stride, count) != 1:
    stride += 1
  return stride
