"""Draws the clients of each round for `samples.Clients`, and their rows.

A draw depends only on the seed, the round and the data shard. It therefore needs no
earlier round, and is the same for any number of islands.
"""

from collections.abc import Sized

import numpy as np
import numpy.typing as npt

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

_AT_ONCE = 256
_ROWS_MAX = 1 << 22  # A longer round repeats the order of its first epochs.
_CLIENTS, _ROWS = 0, 1  # They separate two streams of random numbers.


def _refusal(name: str, got: str, expected: str, fix: str = '') -> UserError:
  return UserError([Problem(f'samples.Clients, {name}', got, expected, fix)])


def _checked(sizes: npt.ArrayLike, count: int) -> npt.NDArray[np.float64]:
  weights = np.asarray(sizes)
  is_numeric = weights.dtype.kind in 'biuf' and weights.shape == (count,)
  if not (is_numeric and np.isfinite(weights).all() and (weights >= 0).all()):
    expected = f'a finite weight of at least 0 for each of the {count} clients'
    raise _refusal('sizes', f'{weights!r:.100}', expected)
  return weights.astype(np.float64, copy=False)


class Draws:
  """The draws of one data shard."""

  def __init__(
    self, clients: object, sizes: npt.ArrayLike | None, seed: int, shard: int
  ) -> None:
    """Raises UserError if this shard cannot have a client of its own."""
    if not isinstance(clients, Sized):
      got = f'a {type(clients).__name__}, which has no length'
      raise _refusal('clients', got, 'a sequence of sources')
    if not isinstance(seed, int | np.integer) or seed < 0:
      raise _refusal('seed', repr(seed), 'an integer of at least 0')
    self._count, self._seed, self._shard = len(clients), seed, shard
    self._weights = None if sizes is None else _checked(sizes, self._count)
    usable = self._count if sizes is None else np.count_nonzero(sizes)
    if usable <= shard:
      got = f'{usable} clients that can be drawn, which leave none for island {shard}'
      raise _refusal('clients', got, 'one for each island', 'use fewer islands')

  def client(self, number: int, phase: int = 0) -> int:
    """Returns the client of a round. Shard k gets the k-th distinct one drawn."""
    rng = np.random.default_rng(
      [_CLIENTS, number, self._seed, *[phase] * bool(phase)]
    )
    drawn: dict[int, None] = {}
    while len(drawn) <= self._shard:
      if self._weights is None:
        more = rng.integers(self._count, size=_AT_ONCE)
      else:
        left = self._weights.copy()
        left[list(drawn)] = 0  # A few large clients would hide all others.
        more = rng.choice(self._count, _AT_ONCE, p=left / left.sum())
      drawn |= dict.fromkeys(more.tolist())
    return list(drawn)[self._shard]

  def rows(self, number: int, size: int, count: int) -> npt.NDArray[np.int64]:
    """Returns the rows of a round that reads `count`, in shuffled epochs of `size`."""
    rng = np.random.default_rng([_ROWS, number, self._shard, self._seed])
    if count <= size:
      return rng.choice(size, count, replace=False)
    epochs = -(-min(count, _ROWS_MAX) // size)
    return rng.permuted(np.tile(np.arange(size), (epochs, 1)), axis=1).ravel()
