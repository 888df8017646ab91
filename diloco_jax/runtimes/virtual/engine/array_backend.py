"""Real arrays behind the hosts of a simulated world.

The island's fragments and the syncer's store are those of production; what is
simulated is time, links and disks.
"""

import abc
from collections.abc import Callable, Sequence
import dataclasses
import functools
from typing import Any, NamedTuple, Protocol

import jax
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm.exchange import Arithmetic
from diloco_jax.island import inner_state
from diloco_jax.island.exchange import programs
from diloco_jax.island.exchange.boundary import Boundary
from diloco_jax.island.exchange.initial_parameters import InitialParameters
from diloco_jax.island.exchange.moving import on_host
from diloco_jax.island.exchange.owner import Exchange
from diloco_jax.island.multihost.group import Host
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.pytrees import PyTree
from diloco_jax.runtimes.virtual.engine.symbolic_backend import Theta
from diloco_jax.storage import named
from diloco_jax.syncer import inspection
from diloco_jax.syncer.store import Broadcast
from diloco_jax.syncer.store import Fragment
from diloco_jax.syncer.store import Piece
from diloco_jax.syncer.store import Store
from diloco_jax.transport import base as transport

OUTLIER = 1e6

_Key = tuple[str, m.CaptureId, int]  # An island, its capture and the fragment.

_INSPECTIONS_MAX = 32
_INSPECTED_SIZE_MAX = 1 << 20  # Keeping larger fragments costs too much memory.


class InnerTrainer(Protocol):
  """The inner training of one process."""

  batch: int  # samples in a step
  extra: dict[str, Any]  # what belongs to it besides the parameters

  def put(self, params: Any) -> Any:
    """Host parameters as fresh buffers, where the step wants them."""

  def begin(self, start: m.Start) -> None: ...

  def turn_to(self, samples: m.SampleRange) -> None: ...

  def step(self, params: Any, step: int) -> tuple[Any, int, float | None]:
    """Parameters after step number `step`, tokens of its batch, and its loss."""

  def inherit(self, extra: dict[str, PyTree]) -> None:
    """Takes the state of a checkpoint or a peer, before the first step."""

  def inherit_model_state(self, state: PyTree) -> None:
    """Takes only a peer's model state, before the first step."""

  def follow(self, progress: m.Progress) -> None:
    """Takes the run's progress, for the next step."""


class SavedIsland(NamedTuple):
  """The arrays of a checkpoint."""

  params: Any
  extra: Any
  anchors: list[Any]
  memory: Host | None = None


class Contents(abc.ABC):
  """Arrays without a configuration, which keep contributions for a checker."""

  def __init__(
    self, partition: A.Partition, *, adopt: str, alpha: float, upload: str | A.Codec,
    download: str | A.Codec, tx: Any, rule: str | A.MergeFn,
    merges: Sequence[Any] | None, islands: int, start: Callable[[], Any],
    error_feedback: bool, error_decay: float,
  ):  # fmt: skip
    self.partition = partition
    # What islands have encoded, and the largest value of the anchor behind it.
    self.encoded: dict[_Key, tuple[transport.Payload, float]] = {}
    # With error feedback, also the residual that each leaves if it is merged.
    self.residuals: dict[_Key, Host] = {}
    self.upload = upload
    self.error_feedback, self.error_decay = error_feedback, error_decay
    self._download, self._start = download, start
    decay = error_decay if error_feedback else None
    design = programs.Design(Arithmetic(adopt, alpha, upload, decay), download)
    where = jax.sharding.make_single_device_sharding(jax.local_devices()[0])
    self._boundary = Boundary(
      partition, design, jax.tree.map(lambda _: where, start())
    )
    self._lives = 0
    self._store = functools.partial(
      Store, partition, tx, rule=rule, islands=islands, upload=upload,
      download=download, merges=merges,
    )  # fmt: skip

  @abc.abstractmethod
  def trainer(self, index: int, life: int) -> InnerTrainer:
    """Of a new process of an island; `life` counts all processes."""

  def island(self, index: int, saved: SavedIsland | None) -> 'ArrayIsland':
    self._lives += 1  # as the world counts them
    fragments = Exchange(self.partition, self._download, self._boundary)
    trainer = self.trainer(index, self._lives)
    made = ArrayIsland(self._start, fragments, trainer, saved)
    made.on_encoded = functools.partial(self._keep, index, fragments)
    return made

  def syncer(self, saved: Any | None) -> 'ArraySyncer':
    return ArraySyncer(self._store(), self._start, saved)

  def _keep(
    self, index: int, fragments: Exchange, fragment: int, capture: m.CaptureId,
    payload: transport.Payload,
  ) -> None:  # fmt: skip
    key = f'island/{index}', capture, fragment
    anchor = fragments.fragments[fragment].host_anchor()
    largest = max(float(np.max(np.abs(x))) for x in anchor.values())
    self.encoded[key] = payload, largest
    if self.error_feedback:
      own = fragments.captures[capture].held[programs.DELTA]
      lost = fragments.fragments[fragment].held[programs.RULE]
      specs = self.partition.specs(fragment)
      sent = A.decode(A.from_buffers(specs, self.upload, payload.buffers))
      pairs = zip(
        on_host(own.arrays).values(), on_host(lost.arrays).values(), strict=True
      )
      self.residuals[key] = {
        name: x + np.float32(self.error_decay) * y - np.asarray(sent[name])
        for name, (x, y) in zip(sorted(specs), pairs, strict=True)
      }


class ArrayIsland:
  """One island process: its parameters, anchors and inner training.

  Attributes:
    on_encoded: Gets the fragment, the capture and the payload of each contribution.
  """

  def __init__(
    self, start: Callable[[], PyTree], fragments: Exchange,
    trainer: InnerTrainer, saved: SavedIsland | None,
  ):  # fmt: skip
    self.on_encoded: Callable[..., None] = lambda *_: None
    self._start = start
    self._fragments = fragments
    self.trainer = trainer
    self.batch = trainer.batch
    self.params: Any = None
    fragments.initial = InitialParameters(fragments.partition, start)
    self._has_peer_state = False
    if saved is not None:
      self.params = trainer.put(saved.params)
      self.trainer.inherit(dict(saved.extra))
      fragments.take_up(saved.anchors, saved.memory)

  def begin(self, start: m.Start) -> None:
    if self.params is None:
      host = self._fragments.assembled(self._start())
      self.params = self.trainer.put(host)
    self._fragments.assign(start.island)
    self._fragments.is_training = True
    if self._has_peer_state:
      start = dataclasses.replace(start, entry=m.PEER_STATE)
    self.trainer.begin(start)

  def turn_to(self, samples: m.SampleRange) -> None:
    self.trainer.turn_to(samples)

  def follow(self, progress: m.Progress) -> None:
    self.trainer.follow(progress)

  def is_exhausted(self) -> bool:
    return hasattr(self.trainer, 'is_exhausted') and self.trainer.is_exhausted()

  def step(self, step: int) -> tuple[int, float | None]:
    self.params, tokens, loss = self.trainer.step(self.params, step)
    return tokens, loss

  def capture(self, fragment: int, capture: m.CaptureId) -> None:
    self._fragments.capture(self.params, fragment, capture)

  def adopt(self, fragment: int, version: m.Version | None) -> None:
    self.params = self._fragments.adopt(self.params, fragment, version)

  def delta(
    self, fragment: int, capture: m.CaptureId
  ) -> tuple[transport.Payload, bool] | None:
    try:
      payload, healthy = self._fragments.delta(capture)
    except KeyError:
      return None
    self.on_encoded(fragment, capture, payload)
    return payload, healthy

  def forget(self, capture: m.CaptureId) -> None:
    self._fragments.forget(capture)

  def stage(self, action: a.Stage, value: Any) -> bool:
    if not isinstance(value, transport.Payload):
      return False  # altered on its way
    names = action.fragment, action.version, action.digest, action.mode
    return self._fragments.stage(*names, action.capture, value)

  def seeds(self) -> Sequence[Any]:
    params = self.params if self.params is not None else self._start()
    count = len(self._fragments.partition.sizes)
    return [self._fragments.seed(params, p) for p in range(count)]

  def anchor(self, fragment: int) -> Any:
    return self._fragments.anchor(fragment)

  def _inner_state(self) -> inner_state.InnerState:
    return inner_state.InnerState(
      self.trainer.extra, None, needs_model_state=True
    )

  def donation(self, without_moments: bool = False) -> tuple[str, Any]:
    inner = self._inner_state()
    select = inner.essential if without_moments else dict
    return inner_state.to_payload(select(inner.copied()()))

  def take_donation(self, digest: str, value: Any) -> bool:
    inner = self._inner_state()
    if not isinstance(value, transport.Payload) or not inner.take(
      digest, value
    ):
      return False
    if inner.is_donated:
      self._has_peer_state = True
      self.trainer.inherit(inner.value)
    else:
      self.trainer.inherit_model_state(inner.model_state)
    return True

  def save(self) -> SavedIsland:
    return SavedIsland(
      params=jax.tree.map(np.array, self.params),
      extra=jax.device_get(self.trainer.extra),
      anchors=list(self._fragments.anchors),
      memory=self._fragments.saved_memory(),
    )


def _with_fault(
  value: Any,
) -> tuple[transport.Payload, Callable[[Fragment], Fragment]]:
  """Returns a contribution's payload and the function that applies its fault."""
  how, payload = '', value
  if not isinstance(value, transport.Payload):
    how, payload = value[1:] if value[0] == 'spoiled' else ('shape', value[1])

  def corrupt(delta: Fragment) -> Fragment:
    if how == 'nonfinite':
      return {name: x * np.float32(np.nan) for name, x in delta.items()}
    if how == 'outlier':
      return {name: x * np.float32(OUTLIER) for name, x in delta.items()}
    if how:
      raise ValueError(how)
    return delta

  return payload, corrupt


class ArraySyncer:
  """One syncer process: Θ and the outer optimizer's state.

  Attributes:
    keeps_snapshot: Returns whether anything may read a snapshot of now.
  """

  def __init__(self, store: Store, start: Callable[[], Any], saved: Any | None):
    self.store = store
    self.keeps_snapshot: Callable[[], bool] = lambda: True
    self._start = start
    self._saved = saved
    self._count = len(store.partition.sizes)
    # The newest inspections, which a merge need not repeat. Each keeps its payload
    # alive, whose id is the key.
    self._inspected: dict[int, tuple[object, inspection.Inspection]] = {}

  def _theta(self, fragment: int, base: m.Version | None = None) -> Theta:
    told = self.store.broadcast(fragment, base)
    return Theta(told.digest_f32, told.digest, told)

  def _all(self) -> list[Theta]:
    return [self._theta(p) for p in range(self._count)]

  def _start_fragment(self, fragment: int) -> Any:
    return self.store.partition.take(self._start(), fragment)

  def seed(self, values: Sequence[Any] | None) -> list[Theta]:
    if values is None:
      made = [self._start_fragment(p) for p in range(self._count)]
    else:
      made = [self.store.decode(p, x, 'f32') for p, x in enumerate(values)]
    self.store.seed(made)
    return self._all()

  def inspect(self, fragment: int, value: Any) -> tuple[str, float]:
    given = (
      (value,) if isinstance(value, transport.Payload) else _with_fault(value)
    )
    found = inspection.inspect(self.store, fragment, *given)
    is_small = self.store.partition.sizes[fragment] <= _INSPECTED_SIZE_MAX
    if is_small and self.store.mergers and isinstance(value, transport.Payload):
      self._inspected[id(value)] = value, found
      if len(self._inspected) > _INSPECTIONS_MAX:
        del self._inspected[next(iter(self._inspected))]
    return found.reason, found.norm

  def _inspection(
    self, fragment: int, payload: transport.Payload
  ) -> inspection.Inspection:
    kept = self._inspected.pop(id(payload), None)
    return (
      kept[1] if kept else inspection.inspect(self.store, fragment, payload)
    )

  def _decoded(self, fragment: int, value: Any) -> Any:
    payload, corrupt = _with_fault(value)
    return corrupt(self.store.decode(fragment, payload, self.store.upload))

  def merge(self, action: a.Merge, values: Sequence[Any]) -> Theta:
    p = action.fragment
    is_intact = all(isinstance(x, transport.Payload) for x in values)
    if self.store.mergers and is_intact:
      deltas = [self._inspection(p, x).delta for x in values]
    else:
      deltas = [self._decoded(p, x) for x in values]
    weights = [x.weight for x in action.inputs]
    self.store.merge(
      p, deltas, weights, action.scale, action.origins, action.progress
    )
    self.store.measure(p, deltas, weights)
    self.store.on_merge(action, deltas)
    return self._theta(p, action.parent)

  def payload(
    self, value: Broadcast, message: m.Broadcast
  ) -> transport.Payload:
    return value.payload(message)

  def take_anchor(self, action: a.TakeAnchor, value: Any) -> bool:
    if not isinstance(value, transport.Payload):
      return False
    return self.store.take_anchor(action, value)

  def restore(self, orders: Sequence[a.RestoreOrder]) -> list[Theta]:
    self.store.seed([self._start_fragment(p) for p in range(self._count)])
    saved = [x._replace(outer=named.named(x.outer)) for x in self._saved or ()]
    self._saved = None
    for order in orders:
      self.store.restore(order, saved)
    return self._all()

  def digests(self) -> tuple[str, ...]:
    """Returns those of the newest broadcasts."""
    return tuple(self.store.told_digest(p) for p in range(self._count))

  def pieces(self) -> list[Piece]:
    """Returns the arrays of a snapshot."""
    return self.store.copies()

  def save(self) -> tuple[tuple[str, ...], Any]:
    return self.digests(), self.pieces() if self.keeps_snapshot() else None

  def export(self) -> str:
    return self.store.params_digest()
