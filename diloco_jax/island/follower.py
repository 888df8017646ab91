"""An island of several processes, as all but the first one see it."""

from collections.abc import Callable
import threading
from typing import Any

import jax

from diloco_jax.island import checkpoints
from diloco_jax.island.exchange.boundary import Boundary
from diloco_jax.island.inflight import Mark
from diloco_jax.island.inflight import Unfinished
from diloco_jax.island.inflight import ahead_max
from diloco_jax.island.multihost import group
from diloco_jax.island.multihost.checkpoints import ShardKeeper
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import serialization
from diloco_jax.pytrees import PyTree
from diloco_jax.storage import named


class Follower:
  """Stands where process 0 has its `Island`, and does what that orders."""

  def __init__(
    self,
    link: group.Link,
    boundary: Boundary,
    *,
    params: Any,
    extra: Any,
    put: Callable[[Any], Any],
    on_lost: Callable[[int], None],
    init: Callable[[], tuple[PyTree, PyTree]] | None = None,
  ):
    """Begins to answer process 0.

    Args:
      link: to process 0.
      boundary: what runs at step boundaries.
      params: on the mesh.
      extra: the inner state, as the trainer has it.
      put: places parameters of the host on the mesh.
      on_lost: told when process 0 is gone: this one may hang then.
      init: makes the initial parameters and inner state when process 0 needs
        them; `params` and `extra` may then be shapes with shardings.
    """
    self.params = params
    self.start: m.Start | None = None
    self.turns_to: m.SampleRange | None = None
    self.run_progress: m.Progress | None = None
    self.model_state: PyTree = None  # It replaces that of the inner state.
    self.given: Any = None  # inner state to begin with; None: a new one
    self.evaluate: Callable[[PyTree, int, list[int]], None] | None = None
    self.should_stop = False
    self.stop_reason = ''  # of process 0's island
    self._extra = extra
    self._put = put
    self._boundary = boundary
    self._link = link
    self._kept = group.Kept()
    self._orders_ended = threading.Event()
    self._unfinished = Unfinished(ahead_max())
    self._step = self._tokens = 0
    self._on_lost = on_lost
    self._init = init
    self._shards = ShardKeeper(self._kept, self._copyable(params=True))
    threading.Thread(target=self._serve, name='peer', daemon=True).start()

  def _serve(self) -> None:
    try:
      while True:
        group.answer(
          self._link, self._kept, self._boundary.hold, self._shards.answer
        )
    except (EOFError, OSError):
      pass  # process 0 is gone
    finally:
      if not self.should_stop:
        self._on_lost(0)
    self._link.arrays.close()
    self._orders_ended.wait()  # The last ones may still need the anchors.
    self._link.orders.close()
    self._kept.clear()

  @property
  def index(self) -> int:
    """The island's index in the run."""
    assert self.start is not None
    return self.start.island

  def trained_state(self) -> PyTree:
    """Returns the model state that the training loop has last handed over."""
    return self._extra['state']

  @property
  def incarnation(self) -> int:
    assert self.start is not None
    return self.start.incarnation

  def join(self) -> None:
    """Until training may start, or there is none."""
    self._obey()

  def wait_for_samples(self, extra: PyTree) -> None:
    """Returns when process 0 dispatches the first step."""
    self._extra = extra
    self._obey()

  def wait_for_end(self, extra: PyTree) -> None:
    """Returns when process 0 stops."""
    self.wait_for_samples(extra)

  def step(
    self,
    params: Any,
    *,
    tokens: int,
    loss: jax.Array,
    extra: Any = None,
    metrics: object = None,
  ) -> Any:
    """As `Island.step`; returns when process 0 dispatches the next step."""
    del metrics  # Process 0 logs them.
    self._step += 1
    self._tokens += tokens
    self._unfinished.add(Mark(self._step, self._tokens, loss, True))
    self._unfinished.settle()
    self.params, self._extra = params, extra
    self._obey()
    return self.params

  def _obey(self) -> None:
    """Carry out orders up to the one that ends this boundary."""
    try:
      self._carry_out_orders()
    except (EOFError, OSError):  # Process 0 has ended.
      self._orders_ended.set()
      raise
    if self.should_stop:
      self._orders_ended.set()

  def _carry_out_orders(self) -> None:
    while True:
      order = group.receive(self._link.orders)
      number = order['number']
      for ticket in order.get('unused', ()):
        self._kept.pop(ticket)
      match order['do']:
        case group.WARM_UP:
          self._boundary.warm_up(self.params, order['island'])
        case group.PLACE:
          self.params = self._put(
            _like(self.params, self._kept.pop(order['given']))
          )
        case group.EXCHANGE:
          self._exchange(order)
        case group.COPY:
          self._kept.put(
            number, named.named(named.copy(self._copyable(order['params'])))
          )
        case group.PREPARE:
          named.compile_copy(self._copyable(order['params']))
        case group.CANCEL:
          self._shards.cancel()
        case group.INIT:
          self._initialize()
        case group.RESUME:
          self._resume(order['accepted'])
        case group.MODEL_STATE:
          values = self._kept.pop(order['given'])
          self.model_state = _like(self._extra['state'], values)
        case group.BEGIN:
          self._begin(order)
          return
        case group.GO_ON:
          samples = order['samples']
          self.turns_to = samples and m.SampleRange(*samples)
          if progress := order.get('progress'):
            self.run_progress = m.Progress(*progress)
          return
        case group.STOP:
          self._unfinished.settle(all_of_them=True)
          self.should_stop, self.stop_reason = True, order['reason']
          return
        case _:
          self._other(order)

  def _other(self, order: group.Message) -> None:
    if order['do'] != group.EVALUATE or self.evaluate is None:
      raise ValueError(f'not an order: {order!r}')
    self.evaluate(
      self._put(_like(self.params, self._kept.pop(order['given']))),
      order['tokens'],
      order['occasion'],
    )

  def _exchange(self, order: group.Message) -> None:
    given = {kind: self._kept.get(x) for kind, x in order['given'].items()}
    self.params, results = self._boundary.run(
      self.params, order['fragment'], order['operation'], given, order['island']
    )
    for kind, arrays in results.items():
      self._kept.put(f'{order["number"]}/{kind}', arrays)

  def _copyable(self, params: bool) -> PyTree:
    if not params:
      return self._extra
    return {checkpoints.PARAMS: self.params, checkpoints.INNER: self._extra}

  def _initialize(self) -> None:
    assert self._init is not None
    self.given = self._extra = None
    self.params, self._extra = self._init()

  def _resume(self, accepted: bool) -> None:
    state = self._shards.take_read()
    if accepted:
      self.params = state[checkpoints.PARAMS]
      self.given = self._extra = state[checkpoints.INNER]

  def _begin(self, order: group.Message) -> None:
    start = serialization.message_from_plain(order['start'])
    assert isinstance(start, m.Start)
    self.start, self.run_progress = start, start.progress
    if order['fresh']:  # It begins without an optimizer state.
      self.given = None  # Its checkpoint was too old.
    if order['inner']:
      self.given = _like(self._extra, self._kept.pop(order['inner']))
    self._extra = None  # Every step hands it over anew.


def _like(tree: Any, values: Any) -> Any:
  """Named arrays in the structure of a tree."""
  return jax.tree.unflatten(
    jax.tree.structure(tree), [values[name] for name in named.named(tree)]
  )
