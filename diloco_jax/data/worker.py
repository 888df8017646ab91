"""The other end of `feed`: a process that makes batches and sends them."""

from collections.abc import Iterator, Mapping
import json
from multiprocessing import connection
from multiprocessing import process
import os
import signal
import threading
import time
import traceback
from typing import Any, NamedTuple

import jax
import numpy as np
import xxhash

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import pinning
from diloco_jax.pytrees import PyTree

Batch = dict[str, np.ndarray]
_PROBES = 8  # Independent draws rarely agree in so many batches.


class Order(NamedTuple):
  """Which batch is to be made."""

  number: int  # in the feed
  position: int
  lane: int | None = None  # None: the one that the batches were made for

  def later(self, count: int, batch: int) -> 'Order':
    """So many batches of `batch` samples further on."""
    return Order(self.number + count, self.position + count * batch, self.lane)

  def point(self, batches: Any) -> None:
    """Make it the next of these batches."""
    batches.position = self.position
    if self.lane is not None:
      batches.lane = self.lane


class Made(NamedTuple):
  """One message of a worker."""

  number: int  # of the batch, in the feed
  made_s: float  # what it took
  batch: Batch | None = None  # None: there are no more
  problems: tuple[Problem, ...] = ()  # the user's mistakes
  failure: str = ''  # any other exception, as text
  is_flattened: bool = False  # `batch` has the leaves of a pytree, by path.


def work(link: connection.Connection, probes: bool = False) -> None:
  """Make the batches that are ordered, until nobody listens.

  It gets the island's batches, as `samples.Batches` for example, and says that
  it is up. With `probes`, that message is a digest of its random draws.
  """
  _settle()
  try:
    batches = link.recv()
    link.send_bytes(_digest_of_draws(batches) if probes else b'')
    while True:
      order = Order(*json.loads(link.recv_bytes()))
      began = time.perf_counter()
      order.point(batches)
      made = _make(batches, order.number)
      send(link, made._replace(made_s=time.perf_counter() - began))
  except (EOFError, OSError):  # the island has no use for more
    return


def _settle() -> None:
  """Make this process one that is nobody's burden."""
  signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is the launcher's
  # The accelerator is the island's, even if a source computes with jax.
  jax.config.update('jax_platforms', 'cpu')
  pinning.unpin()  # The launcher gives each island a core, which is not for sharing.
  threading.Thread(target=_end_with_parent, daemon=True).start()


def _end_with_parent() -> None:
  """A killed island cannot tell its workers to go."""
  parent = process.parent_process()
  assert parent is not None
  parent.join()
  os._exit(0)


def _digest_of_draws(batches: Iterator[PyTree]) -> bytes:
  """Makes one batch repeatedly. Returns b'' if it depends only on its position."""
  order = Order(0, getattr(batches, 'position', 0))
  digests = []
  for _ in range(_PROBES):
    order.point(batches)
    digest = xxhash.xxh3_128()
    for x in (_make(batches, 0).batch or {}).values():
      digest.update(_array(x).tobytes())
    digests.append(digest.digest())
    if digests[1:] == digests[:1]:
      return b''
  return b''.join(digests)


def _array(leaf: PyTree) -> np.ndarray:
  array = np.asarray(leaf, order='C')
  return np.array(array.tolist()) if array.dtype.hasobject else array


def _make(batches: Any, number: int) -> Made:
  try:
    batch = next(batches)
    if isinstance(batch, Mapping) and jax.tree_util.all_leaves(batch.values()):
      return Made(number, 0.0, dict(batch))
    leaves = jax.tree.leaves_with_path(batch)
    by_path = {jax.tree_util.keystr(path): x for path, x in leaves}
    return Made(number, 0.0, by_path, is_flattened=True)
  except StopIteration:
    return Made(number, 0.0)
  except UserError as e:
    return Made(number, 0.0, problems=e.problems)
  except Exception:  # a source may raise anything; the island decides
    return Made(number, 0.0, failure=traceback.format_exc())


# A message is a line of JSON, then the bytes of each array: what comes from a
# source is never unpickled.


def _dtype_name(dtype: np.dtype) -> str:
  return dtype.str if dtype.kind in 'SU' else dtype.name


def send(link: connection.Connection, made: Made) -> None:
  arrays = None
  if made.batch is not None:
    arrays = {k: _array(x) for k, x in made.batch.items()}
  head = made._replace(
    batch=None
    if arrays is None
    else [(k, _dtype_name(x.dtype), x.shape) for k, x in arrays.items()]
  )
  link.send_bytes(json.dumps(head).encode())
  for x in (arrays or {}).values():
    link.send_bytes(x.reshape(-1).view(np.uint8))


def receive(link: connection.Connection) -> Made:
  """Raises EOFError when the worker is gone."""
  head = json.loads(link.recv_bytes())
  number, made_s, arrays, problems, failure, is_flattened = head
  batch = None if arrays is None else {}
  for name, dtype, shape in arrays or ():
    data: Any = np.frombuffer(link.recv_bytes(), np.uint8)
    batch[name] = data.view(np.dtype(dtype)).reshape(shape)
  told = tuple(Problem(*problem) for problem in problems)
  return Made(number, made_s, batch, told, failure, is_flattened)
