"""An island of several processes: how process 0 has the others follow.

Only process 0 runs the island's machine. What it does on the devices at a step
boundary it orders from the others first, so that all run the same programs in
the same order; and nobody dispatches a step before process 0 has said so.
Orders have a connection of their own: they never wait behind arrays.

What arrays hold goes between hosts, part by part, off the step's path: each
process reads and writes its own devices. No collective is needed, and no device
ever holds a whole fragment.
"""

from collections.abc import Callable, Iterable, Mapping
import contextlib
import itertools
import json
from multiprocessing import connection
import os
import socket
import threading
from typing import Any, NamedTuple

import jax
from jax.sharding import Sharding
import numpy as np

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import serialization
from diloco_jax.pytrees import PyTree
from diloco_jax.storage import named
from diloco_jax.training import local_shards

Host = dict[str, np.ndarray]
Shardings = Mapping[str, Sharding | None]
Message = dict[str, Any]
Ticket = int | str  # An order's number, or the name of one of its results.

# Orders, in the words of `follower.Follower`.
WARM_UP = 'warm_up'  # compile what boundaries run
PLACE = 'place'  # take parameters that were given
EXCHANGE = 'exchange'  # run an operation of the `Boundary`
COPY = 'copy'  # keep the inner state, and the parameters if asked
PREPARE = 'prepare'  # compile that copy
CANCEL = 'cancel'  # give up the checkpoint that is being written
INIT = 'init'  # initialize the inner state, and the parameters if asked
RESUME = 'resume'  # go on with the checkpoint that was read
EVALUATE = 'evaluate'  # evaluate parameters that were given
MODEL_STATE = 'model_state'
BEGIN = 'begin'  # training begins
GO_ON = 'go_on'  # dispatch the next step
STOP = 'stop'  # there is no next step


class Link(NamedTuple):
  """Between process 0 and another one."""

  process: int
  orders: connection.Connection  # one way
  arrays: connection.Connection  # a request, then its answer


class Peers:
  """The other processes of an island, if it has any, as its first one sees them.

  Each order has a number, under which they keep what comes of it.

  Thread-safety: orders come from one thread at a time; arrays are given and
  taken by any, one after the other.
  """

  def __init__(self, links: list[Link], on_lost: Callable[[int], None]):
    """`on_lost` is told when a process is gone: this one may hang then."""
    self.is_alone = not links
    self._links = links
    self._numbers = itertools.count(1)
    self._lock = threading.Lock()
    self._is_over = False
    self._on_lost = on_lost
    self._watchers = [
      threading.Thread(target=self._watch, args=(x,), name='peer', daemon=True)
      for x in links
    ]
    for watcher in self._watchers:
      watcher.start()

  def _watch(self, link: Link) -> None:
    """Nothing ever comes on this way back, but its end."""
    try:
      link.orders.recv_bytes()
    except (EOFError, OSError):
      if not self._is_over:
        self._on_lost(link.process)

  def order(self, what: str, **how: Any) -> int:
    """Have them do what this process is about to do."""
    number = next(self._numbers)
    self._is_over |= what == STOP
    for link in self._links:
      send(link.orders, {'do': what, 'number': number, **how})
    return number

  def give(
    self,
    values: Mapping[str, Any],
    shardings: Shardings | None,
    fragment: int | None = None,
  ) -> int:
    """Their parts of arrays on the host; returns when they hold them.

    What is of a fragment they put at once where it waits to be adopted.
    """
    if self.is_alone:
      return 0
    assert shardings is not None
    number = next(self._numbers)
    head = {'do': 'give', 'number': number, 'fragment': fragment}
    with self._lock:
      for link in self._links:
        listed, pieces = _pieces(link.process, values, shardings)
        send(link.arrays, {**head, 'arrays': listed}, pieces)
      for link in self._links:
        receive(link.arrays)
    return number

  def take(self, number: int, arrays: Mapping[str, Any]) -> Host:
    """Arrays of the devices on this host, whole; they keep them no longer."""
    taken = {name: self.fetch(number, name, x) for name, x in arrays.items()}
    self.drop(number)
    return taken

  def fetch(self, number: Ticket, name: str, x: jax.Array) -> np.ndarray:
    """Like `take` for one array, but they keep it."""
    if self.is_alone or not isinstance(x, jax.Array) or x.is_fully_replicated:
      return np.asarray(x)
    pieces = dict(local_shards.given_by(0, x))
    if sum(piece.size for piece in pieces.values()) < x.size:
      # One after the other: what others want to send is not kept waiting.
      with self._lock:
        for link in self._links:
          send(link.arrays, {'do': 'take', 'number': number, 'name': name})
        for link in self._links:
          listed = receive(link.arrays)['parts']
          pieces |= receive_parts(link.arrays, listed, x.dtype)
    return local_shards.assembled(x.shape, x.dtype, pieces.items())

  def drop(self, number: int) -> None:
    """They keep it no longer."""
    self.ask('drop', number)

  def ask(self, what: str, number: int = 0, **how: object) -> list[Message]:
    """Returns the answer of each to a request about checkpoints."""
    with self._lock:
      for link in self._links:
        send(link.arrays, {'do': what, 'number': number, **how})
      return [receive(link.arrays) for link in self._links]

  def close(self) -> None:
    """Ends the links after the last order, when no thread needs arrays."""
    self._is_over = True
    ends = [x for link in self._links for x in (link.orders, link.arrays)]
    for end in ends:
      # Closing alone would not end a socket that a forked child has inherited.
      with (
        contextlib.suppress(OSError),
        socket.socket(fileno=os.dup(end.fileno())) as copy,
      ):
        copy.shutdown(socket.SHUT_RDWR)
    for watcher in self._watchers:
      watcher.join()
    for end in ends:
      end.close()


ALONE = Peers([], lambda _: None)


def putter(
  peers: Peers, put: Callable[[Any], Any], shardings: Any
) -> Callable[[Any], Any]:
  """`put`, of parameters of this host onto the devices of every process."""
  if peers.is_alone:
    return put
  by_name = named.leaves_by_name(shardings)

  def put_everywhere(params: Any) -> Any:
    peers.order(PLACE, given=peers.give(named.named(params), by_name))
    return put(params)

  return put_everywhere


def begin(
  peers: Peers, start: m.Start, inner: Any, like: Any, fresh: bool = False
) -> None:
  """Have the others train from here.

  Args:
    peers: of this process.
    start: where the syncer lets the island begin.
    inner: state to go on with, on this host; None: what each process has.
    like: the inner state as it lies on the devices.
    fresh: every process restarts its optimizer from the parameters.
  """
  if peers.is_alone:
    return
  given = 0 if inner is None else _give(peers, inner, like)
  peers.order(
    BEGIN, start=serialization.to_plain(start), inner=given, fresh=fresh
  )


def give_model_state(peers: Peers, state: PyTree, like: PyTree) -> None:
  """Has the others begin with this model state in place of their own."""
  if not peers.is_alone:
    peers.order(MODEL_STATE, given=_give(peers, state, like))


def _give(peers: Peers, values: PyTree, like: PyTree) -> int:
  shardings = {
    name: x.sharding if named.is_placed(x) else None
    for name, x in named.named(like).items()
  }
  return peers.give(named.named(values), shardings)


def send(
  to: connection.Connection, head: Message, arrays: Iterable[Any] = ()
) -> None:
  """A line of JSON, then arrays as they lie in memory."""
  to.send_bytes(json.dumps(head).encode())
  for x in arrays:
    to.send_bytes(np.ascontiguousarray(x).reshape(-1).view(np.uint8))


def receive(source: connection.Connection) -> Message:
  """The next line. Raises EOFError or OSError where nobody is there."""
  message: Message = json.loads(source.recv_bytes())
  return message


def receive_parts(
  source: connection.Connection, listed: Iterable[Any], dtype: np.dtype
) -> dict[local_shards.Part, np.ndarray]:
  """The arrays that a line has announced."""
  found = {}
  for item in listed:
    part = tuple((int(begin), int(end)) for begin, end in item)
    flat = np.frombuffer(source.recv_bytes(), dtype)
    found[part] = flat.reshape([end - begin for begin, end in part])
  return found


def _pieces(
  process: int, values: Mapping[str, Any], shardings: Shardings
) -> tuple[list[Any], list[np.ndarray]]:
  """What a process gets of some arrays: a list of it, and it."""
  listed, pieces = [], []
  for name, value in values.items():
    x, sharding = np.asarray(value), shardings[name]
    if sharding is None:  # every process has it whole
      held = [tuple((0, size) for size in x.shape)]
    else:
      held = local_shards.held_by(process, sharding, x.shape)
    listed.append([name, x.shape, x.dtype.name, held])
    pieces += [x[local_shards.slices(part)] for part in held]
  return listed, pieces


class Kept:
  """What a process keeps for the first one, by the number of the order.

  Thread-safety: whoever asks waits until the order was carried out.
  """

  def __init__(self) -> None:
    self._items: dict[Ticket, Mapping[str, Any]] = {}
    self._changed = threading.Condition()

  def put(self, number: Ticket, arrays: Mapping[str, Any]) -> None:
    with self._changed:
      self._items[number] = arrays
      self._changed.notify_all()

  def get(self, number: Ticket) -> Mapping[str, Any]:
    with self._changed:
      self._changed.wait_for(lambda: number in self._items)
      return self._items[number]

  def pop(self, number: Ticket) -> Mapping[str, Any]:
    with self._changed:
      self._changed.wait_for(lambda: number in self._items)
      return self._items.pop(number)

  def clear(self) -> None:
    with self._changed:
      self._items.clear()


Place = Callable[[int, Host], Mapping[str, Any]]


def answer(
  link: Link,
  kept: Kept,
  place: Place,
  checkpoints: Callable[[Message], Message],
) -> None:
  """Answer the next thing that process 0 asks about arrays.

  Args:
    link: to process 0.
    kept: what it asks about.
    place: puts the values of a fragment where they wait to be adopted.
    checkpoints: answers the requests about checkpoints.

  Raises:
    EOFError, OSError: process 0 is gone.
  """
  request = receive(link.arrays)
  number = request['number']
  match request['do']:
    case 'give':
      arrays: Mapping[str, Any] = _given(link, request['arrays'])
      if request['fragment'] is not None:
        arrays = place(request['fragment'], dict(arrays))
      kept.put(number, arrays)
      send(link.arrays, {})
    case 'take':
      x = kept.get(number)[request['name']]
      pieces = dict(local_shards.given_by(link.process, x))
      send(link.arrays, {'parts': list(pieces)}, pieces.values())
    case 'drop':
      kept.pop(number)
      send(link.arrays, {})
    case _:
      send(link.arrays, checkpoints(request))


def _given(link: Link, listed: Iterable[Any]) -> dict[str, Any]:
  arrays = {}
  for name, shape, dtype_name, held in listed:
    dtype = np.dtype(dtype_name)
    found = receive_parts(link.arrays, held, dtype)
    arrays[name] = local_shards.Parts(tuple(shape), dtype, found).smallest
  return arrays
