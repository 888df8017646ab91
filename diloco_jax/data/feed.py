"""Batches for one island: made in its process, or ahead by workers.

A worker that dies, or gives nothing for too long, is replaced by one that
begins at the batch that is due: what comes out does not depend on who made it.
No other island has to do with it.
"""

from collections.abc import Callable, Iterator
import contextlib
import functools
import json
import logging
import multiprocessing
from multiprocessing import reduction
import queue
import threading
import time
from typing import Any, Protocol

import jax

from diloco_jax.data import worker
from diloco_jax.data.worker import Batch
from diloco_jax.data.worker import Made
from diloco_jax.data.worker import Order
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.pytrees import PyTree

AHEAD = 2  # batches of each worker that wait in the island's process
START_S = 60.0  # a new worker's first batch may take so much longer
TRIES_MAX = 3  # failures of workers at the same batch
_POLL_S = 0.5

# A fork of a process that runs JAX may hang: its threads are not copied.
_PROCESSES = multiprocessing.get_context('spawn')


class _LostError(Exception):
  """A worker that has ended, or never began."""


@functools.cache  # The islands of a process share the warning.
def _warn_of_equal_draws() -> None:
  logging.warning(
    'The islands make their own batches, because each data worker would repeat the'
    ' draws of a seeded generator. To use the workers, augment the samples with'
    ' random_map of a Grain data set, or call np.random.default_rng() without a seed.'
  )


class Watcher(Protocol):
  """Is told what a feed reads."""

  def see(self, batch: PyTree) -> None: ...

  def turn_to(self, lane: int, position: int) -> None: ...


class Feed(Iterator[Any]):
  """Any iterator of batches, with what it costs the island.

  `wait_s` is what the island has waited for batches, `work_s` what making
  them has taken, divided by the workers; both only grow.
  """

  def __init__(self, batches: Iterator[Any]):
    self._batches = batches
    self.wait_s = 0.0
    self.work_s = 0.0
    self.restarts = 0  # of workers
    self.watcher: Watcher | None = None
    self.is_waiting = False  # Whether a batch is being made or awaited.

  def __next__(self) -> Any:
    began = time.perf_counter()
    self.is_waiting = True
    try:
      batch = self._take()
    finally:
      self.is_waiting = False
    self.wait_s += time.perf_counter() - began
    if self.watcher:
      self.watcher.see(batch)
    return batch

  def _take(self) -> Any:
    """The next batch, made here."""
    began = time.perf_counter()
    batch = next(self._batches)
    self.work_s += time.perf_counter() - began
    return batch

  def turn_to(self, lane: int, position: int) -> None:
    """Go on at another sample; only where `can_turn` says so."""
    self._turn_to(lane, position)
    if self.watcher:
      self.watcher.turn_to(lane, position)

  def _turn_to(self, lane: int, position: int) -> None:
    Order(0, position, lane).point(self._batches)

  @property
  def source(self) -> Iterator[PyTree]:
    """The iterator that makes the batches."""
    return self._batches

  def close(self) -> None:
    """End what was started."""


class WorkerFeed(Feed):
  """Batches that processes of their own make ahead, in turn."""

  def __init__(
    self,
    batches: Any,
    workers: int,
    stall_s: float,
    is_outage: Callable[[], bool] = bool,
  ):
    """Starts the workers.

    Args:
      batches: `samples.Batches`, or what has a `position` and a `batch` too
        and can be pickled.
      workers: processes.
      stall_s: after so long without a batch a worker is replaced.
      is_outage: Returns whether the source is known to be unreachable, which is no
        stall. It raises InterruptedError to end the wait for a batch.
    """
    assert workers > 0
    super().__init__(batches)
    self._stall_s = stall_s
    self._is_outage = is_outage
    self._due = Order(0, batches.position)  # the workers' threads read it
    self._failures = 0  # since the last batch that a worker made
    self._example: PyTree = None  # A nested batch that was made here.
    self._workers = [self._start(k, workers) for k in range(workers)]

  @property
  def position(self) -> int:
    """The next sample; batches that begin there go on with the same ones."""
    return self._due.position

  def _turn_to(self, lane: int, position: int) -> None:
    # What was ordered so far has lower numbers, and is passed over.
    ordered = (AHEAD + 1) * len(self._workers)
    self._due = Order(self._due.number + ordered, position, lane)

  def close(self) -> None:
    for each in self._workers:
      each.close()

  def _take(self) -> Batch:
    due = self._due
    place = due.number % len(self._workers)
    if self._is_made_here(place):
      # Training need not wait for the first processes to start.
      due.point(self._batches)
      batch = super()._take()
      self._due = due.later(1, self._batches.batch)
      return batch
    while True:
      made = self._next_of(place)
      if made.problems:
        raise UserError(made.problems)
      if made.number < due.number:
        continue  # made here in the meantime, or before a turn
      assert made.number == due.number, (made.number, due.number)
      if not made.failure:
        break
      self._replace(place, made.failure)
    self._failures = 0
    if made.batch is None:
      raise StopIteration
    self.work_s += made.made_s / len(self._workers)
    self._due = due.later(1, self._batches.batch)
    return self._nested(made.batch, due) if made.is_flattened else made.batch

  def _is_made_here(self, place: int) -> bool:
    """Returns whether a worker is still starting, or would repeat another's draws."""
    probed = self._workers[:2]
    draws = [x.draws for x in probed]
    if draws[0] and draws[1:] == draws[:1]:
      _warn_of_equal_draws()
      self.close()
      return True
    awaited = (self._workers[place], *probed)
    return not self.restarts and not all(x.ready.is_set() for x in awaited)

  def _nested(self, by_path: Batch, order: Order) -> PyTree:
    """Restores a batch's structure, whose classes a worker cannot send."""
    known = jax.tree.leaves_with_path(self._example)
    if [jax.tree_util.keystr(path) for path, _ in known] != list(by_path):
      order.point(self._batches)
      self._example = next(self._batches)

    def restore(path: jax.tree_util.KeyPath, like: PyTree) -> PyTree:
      array = by_path[jax.tree_util.keystr(path)]
      return array if hasattr(like, 'shape') else array.item()

    return jax.tree.map_with_path(restore, self._example)

  def _next_of(self, place: int) -> Made:
    """What a worker sends next; without an answer it is replaced."""
    while True:
      each = self._workers[place]
      patience_s = self._stall_s + (0.0 if each.ready.is_set() else START_S)
      try:
        return self._await(each, patience_s)
      except queue.Empty:
        self._replace(place, f'no batch for {patience_s:g} s')
      except _LostError as e:
        self._replace(place, str(e))

  def _await(self, maker: '_Worker', patience_s: float) -> Made:
    """Like `_Worker.get`, but counts the time from the end of any outage."""
    deadline = time.monotonic() + patience_s
    while True:
      try:
        return maker.get(min(_POLL_S, patience_s))
      except queue.Empty:
        if self._is_outage():
          deadline = time.monotonic() + patience_s
        elif time.monotonic() >= deadline:
          raise

  def _replace(self, place: int, why: str) -> None:
    """Raises RuntimeError where that has not helped before."""
    self._workers[place].close()
    self._failures += 1
    if self._failures >= TRIES_MAX:
      raise RuntimeError(
        f'data workers failed {TRIES_MAX} times at sample {self.position} of '
        f'this island; the last one: {why}'
      )
    logging.warning('data worker %d is replaced: %s', place, why)
    self.restarts += 1
    self._workers[place] = self._start(place, len(self._workers))

  def _start(self, place: int, workers: int) -> '_Worker':
    """A worker that makes every `workers`-th batch that is still to come."""

    def orders() -> Iterator[Order]:
      number = place
      while True:
        due = self._due
        ahead = max(number - due.number, (place - due.number) % workers)
        yield due.later(ahead, self._batches.batch)
        number = due.number + ahead + workers

    # The first two workers show whether they draw the same random numbers.
    probes = workers > 1 and place < 2 and not self.restarts
    return _Worker(self._batches, orders(), probes)


class Reopened(Iterator[PyTree]):
  """Lets batches that cannot seek go on elsewhere, by asking for them again."""

  def __init__(
    self,
    first: Iterator[PyTree],
    reopen: Callable[[int, int], Iterator[PyTree]],
    lane: int,
  ) -> None:
    self.lane = lane
    self.position: int | None = (
      None  # Where the next batch begins, once it is set.
    )
    self._batches = first
    self._reopen = reopen

  def __next__(self) -> PyTree:
    if self.position is not None:
      self._batches = self._reopen(self.lane, self.position)
      self.position = None
    return next(self._batches)


def can_turn(batches: Any, lanes: int) -> bool:
  """Whether batches can go on at any sample of any of a run's lanes."""
  settable = hasattr(batches, 'lane') and hasattr(batches, 'position')
  return settable and getattr(batches, 'lanes', None) == lanes


def start(
  batches: Iterator[Any],
  workers: int,
  stall_s: float,
  is_outage: Callable[[], bool] = bool,
) -> Feed:
  """A task's batches, with so many workers; see `WorkerFeed`.

  Raises:
    UserError: they cannot be made by others.
  """
  if not workers:
    return Feed(batches)
  missing = [x for x in ('position', 'batch') if not hasattr(batches, x)]
  if missing:
    problem = Problem(
      f'data.workers={workers}',
      f'batches without {" and ".join(missing)}',
      'diloco_jax.data.samples.Batches, or the like',
      'or set data.workers=0',
    )
    raise UserError([problem])
  return WorkerFeed(batches, workers, stall_s, is_outage)


class _Worker:
  """One process, and the thread that starts it and listens to it."""

  def __init__(self, batches: Any, orders: Iterator[Order], probes: bool):
    """See `worker.work`; an order is taken when the process is free for it.

    Raises UserError where the batches cannot be sent.
    """
    self._made: queue.Queue[Made | _LostError] = queue.Queue(AHEAD)
    self._process: Any = None
    self._closed = False
    self._probes = probes
    self.draws = b''  # Their digest, if it has probed a random source.
    self.ready = threading.Event()  # there was a first answer
    threading.Thread(
      target=self._listen,
      # In a list, so that nothing here keeps them once they are sent.
      args=([_packed(batches)], orders),
      name='data',
      daemon=True,
    ).start()

  def get(self, timeout_s: float) -> Made:
    """Raises queue.Empty without an answer, _LostError where none will come."""
    made = self._made.get(timeout=timeout_s)
    if isinstance(made, _LostError):
      raise made
    return made

  def close(self) -> None:
    """Kill the process: it may be hung."""
    self._closed = True
    if self._process is not None:
      self._process.kill()
    # The listener may be waiting for room.
    while not self._made.empty():
      self._made.get_nowait()

  def _listen(self, *work: Any) -> None:
    try:
      self._made.put(self._run(*work))
    finally:
      self.ready.set()

  def _run(self, packed: list[Any], orders: Iterator[Order]) -> _LostError:
    """Passes on what the process says, and returns how that ended."""
    ours, theirs = _PROCESSES.Pipe()
    process = _PROCESSES.Process(
      target=worker.work, args=(theirs, self._probes), daemon=True
    )
    try:
      process.start()
    except OSError as e:  # no memory, for example
      return _LostError(f'it does not start: {e!r}')
    theirs.close()
    self._process = process
    if self._closed:
      process.kill()
    with ours, contextlib.suppress(EOFError, OSError):
      # Not an argument of the process: if that died while it is read, `start`
      # would never return.
      ours.send_bytes(packed.pop())
      self.draws = ours.recv_bytes()
      while not self._closed:
        ours.send_bytes(json.dumps(next(orders)).encode())
        self._made.put(worker.receive(ours))
        self.ready.set()
    process.join()
    return _LostError(f'it ended with exit code {process.exitcode}')


def _packed(batches: Any) -> memoryview:
  """What a connection's `recv` makes the same batches of.

  Raises:
    UserError: they hold what cannot be sent.
  """
  try:
    return reduction.ForkingPickler.dumps(batches)
  except Exception as e:  # whatever the source's classes raise
    problem = Problem(
      'data.workers', repr(e), 'a source that can be sent to a process',
      'define its classes in a module, or set data.workers=0',
    )  # fmt: skip
    raise UserError([problem]) from e
