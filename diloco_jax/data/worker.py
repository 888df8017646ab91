"""The other end of `feed`: a process that makes batches and sends them."""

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

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

Batch = dict[str, np.ndarray]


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


def work(link: connection.Connection) -> None:
  """Make the batches that are ordered, until nobody listens.

  It gets the island's batches, as `samples.Batches` for example, and says that
  it is up.
  """
  _settle()
  try:
    batches = link.recv()
    link.send_bytes(b'up')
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
  if hasattr(os, 'sched_setaffinity') and len(os.sched_getaffinity(0)) == 1:
    # The launcher gives each island a core, which is not for sharing.
    os.sched_setaffinity(0, range(os.cpu_count() or 1))
  threading.Thread(target=_end_with_parent, daemon=True).start()


def _end_with_parent() -> None:
  """A killed island cannot tell its workers to go."""
  parent = process.parent_process()
  assert parent is not None
  parent.join()
  os._exit(0)


def _make(batches: Any, number: int) -> Made:
  try:
    return Made(number, 0.0, next(batches))
  except StopIteration:
    return Made(number, 0.0)
  except UserError as e:
    return Made(number, 0.0, problems=e.problems)
  except Exception:  # a source may raise anything; the island decides
    return Made(number, 0.0, failure=traceback.format_exc())


# A message is a line of JSON, then the bytes of each array: what comes from a
# source is never unpickled.


def send(link: connection.Connection, made: Made) -> None:
  arrays = None
  if made.batch is not None:
    arrays = {k: np.ascontiguousarray(x) for k, x in made.batch.items()}
  head = made._replace(
    batch=None
    if arrays is None
    else [(k, x.dtype.name, x.shape) for k, x in arrays.items()]
  )
  link.send_bytes(json.dumps(head).encode())
  for x in (arrays or {}).values():
    link.send_bytes(x.reshape(-1).view(np.uint8))


def receive(link: connection.Connection) -> Made:
  """Raises EOFError when the worker is gone."""
  number, made_s, arrays, problems, failure = json.loads(link.recv_bytes())
  batch = None if arrays is None else {}
  for name, dtype, shape in arrays or ():
    data: Any = np.frombuffer(link.recv_bytes(), np.uint8)
    batch[name] = data.view(np.dtype(dtype)).reshape(shape)
  told = tuple(Problem(*problem) for problem in problems)
  return Made(number, made_s, batch, told, failure)
