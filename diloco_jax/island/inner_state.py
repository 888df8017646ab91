"""An island's inner state on the wire: what a newcomer gets from a peer.

It is what belongs to training besides the parameters: optimizer state, model
state, random keys; as named arrays, see `storage.named`.
"""

import collections
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent import futures
import logging
import math
import re
import threading
from typing import Any
import weakref

import jax
import ml_dtypes
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.host import priority
from diloco_jax.island.checkpoints import Keeper
from diloco_jax.island.multihost import group
from diloco_jax.island.multihost.group import Host
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island import state as island_state
from diloco_jax.pytrees import PyTree
from diloco_jax.storage import named
from diloco_jax.transport import base as transport

KIND = 'inner'  # of a payload
# Adam's moments in Optax. They are another island's estimates, so they need no
# more than bfloat16. Everything else arrives exactly.
_MOMENT = re.compile(r'(^|/)(mu|nu)(/|$)')
# The fields of Optax states that hold only moments and their bias correction.
_MOMENT_STATES = (
  {'count', 'mu', 'nu'},  # Adam and its variants
  {'count', 'mu', 'nu', 'nu_max'},  # AMSGrad
  {'count', 'mu', 'ns_coeffs'},  # Muon
  {'count', 'mu'},  # Lion
  {'count', 'nu'},  # Schedule-free AdamW
  {'trace'},  # SGD with momentum
)
_NARROWED_MIN = 1 << 16  # Elements.
_PREPARED_MIN = 1 << 22  # Elements; a smaller copy takes milliseconds.
_BFLOAT16 = np.dtype(ml_dtypes.bfloat16)


def _sent_specs(tree: PyTree) -> dict[str, named.Spec]:
  """Returns the shapes and types in which arrays are sent."""
  return {
    name: x._replace(dtype=_BFLOAT16)
    if x.dtype == np.float32
    and math.prod(x.shape) >= _NARROWED_MIN
    and _MOMENT.search(name)
    else x
    for name, x in named.specs(tree).items()
  }


def moments(names: Iterable[str]) -> set[str]:
  """Returns the names of the recognized moments and of their step counts."""
  fields = collections.defaultdict(set)
  leaves = collections.defaultdict(list)
  for name in names:
    path = tuple(name.split('/'))
    for k, field in enumerate(path):
      fields[path[:k]].add(field)
      leaves[path[:k]].append(name)
  return {
    name
    for node, found in fields.items()
    if found in _MOMENT_STATES
    for name in leaves[node]
  }


def _is_model_state(name: str) -> bool:
  """Returns whether an array of `Trainer.extra` belongs to the model state."""
  return name.partition('/')[0] == 'state'


def _touched(specs: Mapping[str, named.Spec]) -> Host:
  """Returns arrays whose page faults, most of a copy's time, are behind them."""
  priority.give_way()
  arrays = {name: np.empty(*x) for name, x in specs.items()}
  for x in arrays.values():
    x.reshape(-1).view(np.uint8).fill(0)
  return arrays


def to_payload(values: Mapping[str, Any]) -> tuple[str, transport.Payload]:
  """Digest and bytes of named arrays, by sorted name."""
  on_host = {name: np.asarray(values[name]) for name in sorted(values)}
  buffers = tuple(
    np.ascontiguousarray(x).reshape(-1).view(np.uint8) for x in on_host.values()
  )
  return A.tree_digest(on_host), transport.Payload(KIND, buffers)


def from_payload(
  wanted: Mapping[str, named.Spec], digest: str, payload: transport.Payload
) -> dict[str, np.ndarray]:
  """The named arrays that a peer sent, as views of the payload.

  Raises:
    ValueError: it is not what was announced, or does not fit.
  """
  names = sorted(wanted)
  if payload.kind != KIND or len(payload.buffers) != len(names):
    raise ValueError('inner state: another kind or number of arrays')
  values = {}
  for name, buffer in zip(names, payload.buffers, strict=True):
    shape, dtype = wanted[name]
    if buffer.nbytes != int(np.prod(shape, dtype=np.int64)) * dtype.itemsize:
      raise ValueError(f'inner state: {name} has {buffer.nbytes} bytes')
    values[name] = np.require(buffer.view(dtype), requirements='A').reshape(
      shape
    )
  if A.tree_digest(values) != digest:
    raise ValueError('inner state: the digest is another')
  return values


class InnerState:
  """The inner state of one island: handed over, saved, given and taken."""

  def __init__(
    self,
    value: Any,
    keeper: Keeper | None,
    peers: group.Peers = group.ALONE,
    view: Callable[[PyTree], PyTree] = lambda x: x,
    needs_model_state: bool = False,
  ):
    """Takes the structure from the first value.

    Args:
      value: a pytree; None: this training loop hands none over.
      keeper: of checkpoints; None: none are written.
      peers: the other processes of the island.
      view: Converts later values to the form of the first.
      needs_model_state: The value is a `Trainer.extra`, of which a peer sends
        only the model state if the whole would take too long.
    """
    self.value = value
    self.is_donated = False  # the value is a peer's
    self.lacks_moments = False  # That value has zeros in their place.
    self.model_state: PyTree = None  # A peer's, if it has sent nothing else.
    self._needs_model_state = needs_model_state
    self._taking = threading.Lock()
    self._like = named.abstract(value)
    self._donated: Callable[[], object] = lambda: None  # the copy, if alive
    self._may_cancel = False  # the last checkpoint that was started
    self._skipped = False  # the last checkpoint
    self._keeper = keeper
    self._peers = peers
    self._view = view
    self._room: futures.Future[Host] | None = None  # For the next copy.

  @property
  def _copies_on_host(self) -> bool:
    """Whether NumPy makes a newcomer's copy, which the next step waits for.

    On a CPU it is several times faster than XLA, because it uses huge pages.
    """
    return self._peers.is_alone and jax.default_backend() == 'cpu'

  def warm_up(self, params: Any, value: Any) -> None:
    """Compile the copies of such values, before a boundary needs them."""
    if value is not None and not self._copies_on_host:
      self._peers.order(group.PREPARE, params=False)
      named.compile_copy(self._view(value))
    if self._keeper is not None:
      self._keeper.warm_up(params, value)

  def size(self, *, can_restart: bool) -> m.StateSize:
    """Returns what a peer would send.

    Args:
      can_restart: Whether the training loop can make its optimizer state itself.
    """
    sizes = {
      name: math.ceil(math.prod(x.shape) * x.dtype.itemsize / 4)
      for name, x in _sent_specs(self._like).items()
    }
    needs_peer = self._needs_model_state or not can_restart
    essential = self.essential(sizes) if needs_peer else {}
    return m.StateSize(sum(sizes.values()), sum(essential.values()))

  def essential[T](self, values: Mapping[str, T]) -> dict[str, T]:
    """Returns the part of a state that is sent when the moments are skipped."""
    if self._needs_model_state:
      return {name: x for name, x in values.items() if _is_model_state(name)}
    skipped = moments(values)
    return {name: x for name, x in values.items() if name not in skipped}

  def can_copy(self, *, waits: bool) -> bool:
    """Returns whether `copied` is quick now, and otherwise prepares for it.

    Args:
      waits: The island has no step to do, so that it may take any time.
    """
    if not self._copies_on_host or waits:
      return True
    if self._room is not None:
      return self._room.done()
    specs = _sent_specs(self._view(self.value))
    if sum(math.prod(x.shape) for x in specs.values()) < _PREPARED_MIN:
      return True
    pool = futures.ThreadPoolExecutor(1, 'room')
    self._room = pool.submit(_touched, specs)
    pool.shutdown(wait=False)
    return self._room.done()

  def copied(self) -> Callable[[], Host]:
    """Copies it, since the next step donates it; gives it on the host.

    A newcomer is waiting, so a periodic checkpoint gives up its own copy.
    """
    if self._keeper is not None and self._may_cancel:
      self._keeper.cancel()
    number = self._peers.order(group.COPY, params=False)
    if self._copies_on_host:
      copied = [self._copy_on_host()]
    else:
      copied = [named.copy(self._view(self.value))]

    def on_host() -> Host:
      values = self._peers.take(number, named.named(copied.pop()))
      for name, spec in _sent_specs(values).items():
        values[name] = values[name].astype(spec.dtype, copy=False)
      if values:  # The payload is made of views, which keep these alive.
        self._donated = weakref.ref(max(values.values(), key=np.size))
      return values

    self._donated = weakref.ref(on_host)
    return on_host

  def _copy_on_host(self) -> Host:
    room, self._room = self._room, None
    value = self._view(self.value)
    specs = _sent_specs(value)
    copy = (
      room.result() if room else {k: np.empty(*x) for k, x in specs.items()}
    )
    for name, x in named.named(value).items():
      np.copyto(copy[name], np.asarray(x), casting='unsafe')
    return copy

  def save(
    self,
    machine: island_state.Checkpoint,
    params: Any,
    anchors: Sequence[Host | None],
    then: Callable[[bool], None],
    *,
    is_periodic: bool = False,
    memory: Host | None = None,
  ) -> None:
    """Start a checkpoint; `then` is told whether it is on disk.

    A periodic one is skipped while the copy for a newcomer is still in memory,
    but never twice in a row.
    """
    skips = is_periodic and not self._skipped and self._donated() is not None
    self._skipped = skips
    if self._keeper is None or skips:
      then(False)
    else:
      self._may_cancel = is_periodic
      self._keeper.save(machine, params, self.value, anchors, then, memory)

  def take(self, digest: str, payload: transport.Payload) -> bool:
    """A peer's inner state, checked; it counts from the next step on."""
    with self._taking:
      return self._like is not None and self._take(digest, payload)

  def _take(self, digest: str, payload: transport.Payload) -> bool:
    sent = _sent_specs(self._like)
    is_partial = len(payload.buffers) < len(sent)
    sent = self.essential(sent) if is_partial else sent
    like = self._like
    if is_partial and self._needs_model_state:
      like = {'state': like.get('state')}
    try:
      values = from_payload(sent, digest, payload)
      for name, spec in named.specs(like).items():
        if name not in sent:
          values[name] = np.zeros(*spec)
        values[name] = values[name].astype(spec.dtype, copy=False)
      for name, leaf in named.leaves_by_name(like).items():
        if not named.is_placed(leaf):  # A view would keep the payload alive.
          values[name] = values[name].copy()
      value = named.restored(like, values)
    except ValueError as error:
      logging.warning('a donated inner state is refused: %s', error)
      return False
    if like is self._like:
      self.value = value
      self.is_donated = True
      self.lacks_moments = is_partial
    else:
      self.model_state = value['state']
    return True

  def forget_first(self) -> None:
    """Training begins: a peer's state is no longer taken."""
    with self._taking:
      self._like = None

  def close(self) -> None:
    if self._keeper is not None:
      self._keeper.close()
