"""What `connect` returns in the first process of a loop, and in the others."""

import atexit
import json
import math
import time
from typing import SupportsFloat

import jax
import jax.numpy as jnp

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.island.follower import Follower
from diloco_jax.island.hook import Island
from diloco_jax.island.inflight import first_part
from diloco_jax.island.multihost import group
from diloco_jax.island.own_loop.arguments import Arguments
from diloco_jax.protocol import messages as m
from diloco_jax.pytrees import PyTree
from diloco_jax.storage import named
from diloco_jax.storage import structure
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import scalars
from diloco_jax.training import validation
from diloco_jax.transport import attachments

# Orders to the other processes, beyond those of `group`.
SHOW_PARAMS, SHOW_STATE, DETACH, STATUS = 'params', 'state', 'detach', 'status'
_SHARED = (
  'global_step',
  'progress',
  'steps_skipped',
  'entry',
  '_lacks_moments',
)


class LoopIsland(Island):
  """An island whose loop places its arrays itself, and may pause."""

  _idle_since: float | None = None
  _reports = _is_closed = _has_stopped_peers = False
  _lacks_moments = False
  _is_extra_unread = _has_warned_of_extra = False

  def attach(
    self,
    arguments: Arguments,
    peers: group.Peers,
    sender: attachments.Sender,
    state_every_s: float,
  ) -> None:
    """Completes the island before it joins."""
    self._arguments, self._peers, self._sender = arguments, peers, sender
    self._state_every_s = state_every_s or math.inf
    self._state_sent_at = -math.inf

  def begin(self, extra: PyTree) -> None:
    """Lets every process begin, after `join`."""
    if self.start is None:
      self._inner.value = extra
      self._release_peers()
      return
    of_peer = self._inner.value if self._inner.is_donated else None
    self._lacks_moments = self._inner.lacks_moments
    self._share_status()
    group.begin(self._peers, self.start, of_peer, self._arguments.extra.shapes)
    self._inner.value = self._arguments.first_extra(
      extra, of_peer, self.global_step, self.params, self._lacks_moments
    )
    self.declare(m.COMPILING)  # The loop's first step is still to be compiled.

  def step(
    self,
    params: PyTree,
    *,
    tokens: int,
    loss: PyTree = None,
    extra: PyTree = None,
    metrics: scalars.Scalars | None = None,
    steps: int = 1,
    state: PyTree = None,
  ) -> PyTree:
    """As `Island.step`; `state` is the model state that `load` is to return."""
    self._idle_since = None
    self._arguments.on_step(state, steps)
    with jax.set_mesh(None):
      loss, metrics = self._arguments.scalars((loss, metrics))
      followed, params = self._arguments.copies.after_step(extra, params)
      super().step(
        params,
        tokens=tokens,
        loss=loss,
        extra=followed,
        metrics=metrics,
        steps=int(steps),
      )
      is_due = time.monotonic() - self._state_sent_at >= self._state_every_s
      if is_due and not self.should_stop:
        self._send_state()
    self._release_peers()
    self._move_copies(followed, extra)
    self._idle_since = None if self.should_stop else time.monotonic()
    return self.params

  def _move_copies(self, extra: PyTree, given: PyTree) -> None:
    if self._is_extra_unread and not self._has_warned_of_extra:
      self._has_warned_of_extra = True
      logs.tell(
        logs.WARNING,
        'your optimizer keeps a copy of the parameters, and would undo'
        ' merges; continue with island.extra after every step',
      )
    with jax.set_mesh(None):
      extra = self._arguments.copies.moved(extra, self.params)
    self._is_extra_unread = extra is not given
    self._inner.value = self._arguments.copies.refreshed(extra, self.params)

  @property
  def extra(self) -> PyTree:
    """The inner state to continue with, after joining and after each step."""
    self._is_extra_unread = False
    return self._inner.value

  def report(self, *, loss: SupportsFloat, **metrics: SupportsFloat) -> None:
    """Records held-out metrics of this island's model in the run."""
    given = self._arguments.scalars({'loss': loss, **metrics})
    scalars.check(given, 'island.report')
    self._reports = True
    row = {
      'global_step': min(self.global_step, self._settings.steps),
      'final': self.stop_reason == 'finished',
      'metrics': {k: float(x) for k, x in given.items()},
    }
    if self._is_closed:
      logs.tell(
        logs.WARNING,
        'these metrics are not recorded, because the island has left the run;'
        ' it stays for a last report only if it has reported during training',
      )
    else:
      self._sender.post(self.index, attachments.METRICS, json.dumps(row))
    if self.should_stop:
      self.close()

  def _share_status(self) -> None:
    self._peers.order(STATUS, **{x: getattr(self, x) for x in _SHARED})

  def _release_peers(self) -> None:
    if self._peers.is_alone:
      return
    try:
      if not self._has_stopped_peers:
        self._has_stopped_peers = self.should_stop
        self._share_status()
        if self._has_stopped_peers:
          self._peers.order(group.STOP, reason=self.stop_reason)
        else:
          self._peers.order(group.GO_ON, samples=None)
    finally:  # If one process has died, the others must not wait for orders.
      if self._is_closed:
        self._peers.close()

  def _send_state(self) -> None:
    if self._has_stopped_peers:  # They would not answer.
      return
    self._state_sent_at = time.monotonic()
    leaves = jax.tree.leaves(self._arguments.state)
    is_lost = any(isinstance(x, jax.Array) and x.is_deleted() for x in leaves)
    if is_lost or not leaves or not self._is_checked or self._log.is_unhealthy:
      return
    ticket, state = self._peers.order(SHOW_STATE), self._arguments.model_state()
    values = self._peers.take(ticket, named.named(state))
    self._sender.post(
      self.index,
      attachments.STATE,
      structure.to_json(state),
      [x.copy() for x in values.values()],
    )

  def _send_last(self) -> None:
    if not self._loop.stopped.is_set():
      self._send_state()
      self._arguments.state = None
      self._sender.flush(self._settings.limits.leave_s)

  def _between_events(self) -> None:
    """Keeps the lease while the loop evaluates or saves."""
    since = self._idle_since
    patience_s = max(self._settings.limits.lease_s / 3, 2 * self.step_time_s)
    if since is not None and time.monotonic() - since > patience_s:
      self._idle_since = None
      self.declare(m.PAUSED)

  def _detached(self) -> PyTree:
    self._peers.order(DETACH)
    return super()._detached()

  def _hand_over(self) -> None:
    if not self._loop.state.finished or not self._reports:
      super()._hand_over()
    self._send_last()

  def leave(self, reason: str, *, saves: bool = True) -> None:
    self._send_last()
    if (
      reason == 'finished' and self._reports and not self._loop.state.dismissed
    ):
      self._stop = True  # It stays for the loop's last report.
      atexit.register(self.close)
    else:
      super().leave(reason, saves=saves)

  @property
  def stop_reason(self) -> str:
    is_finished = self._stop and self._loop.state.finished
    return self._loop.stop_reason or ('finished' if is_finished else '')

  def close(self) -> None:
    atexit.unregister(self.close)
    self._idle_since, self._is_closed = None, True
    with jax.set_mesh(None):
      super().close()
    if self._training or self._has_stopped_peers:
      self._release_peers()


class LoopFollower(Follower):
  """Offers the documented members of `LoopIsland` in every other process."""

  global_step, progress, steps_skipped, entry = 0, 0.0, 0, ''
  _lacks_moments = False

  def attach(self, arguments: Arguments, extra: PyTree) -> None:
    self._arguments, self.extra = arguments, extra

  def join(self) -> None:
    """Waits until training starts. Raises UserError if process 0 has failed."""
    try:
      super().join()
    except BaseException:  # The caller gets no island that it could close.
      self._orders_ended.set()
      raise
    self.extra = self._arguments.first_extra(
      self.extra, self.given, self.global_step, self.params, self._lacks_moments
    )
    self.given = None

  def step(
    self,
    params: PyTree,
    *,
    tokens: int,
    loss: PyTree = None,
    extra: PyTree = None,
    metrics: object = None,
    steps: int = 1,
    state: PyTree = None,
  ) -> PyTree:
    self._arguments.on_step(state, steps)
    self.extra = extra
    if self.should_stop:
      return params
    with jax.set_mesh(None):
      loss, _ = self._arguments.scalars((loss, metrics))
      if not self._step:
        validation.check_step(
          params,
          None if loss is None else jnp.asarray(loss),
          tokens,
          self.params,
        )
      done = (
        loss
        if isinstance(loss, jax.Array)
        else jnp.ravel(first_part(params))[:1]
      )
      copies = self._arguments.copies
      self.extra, params = copies.after_step(extra, params)
      params = super().step(params, tokens=tokens, loss=done)
      self.extra = copies.refreshed(copies.moved(self.extra, params), params)
      return params

  def report(self, *, loss: SupportsFloat, **metrics: SupportsFloat) -> None:
    """Process 0 sends its own values."""
    self._arguments.scalars({'loss': loss, **metrics})

  def close(self) -> None:
    if not self.should_stop:
      with jax.set_mesh(None):
        self._obey()

  def _copyable(self, params: bool) -> PyTree:
    if params:
      return None
    extra = self._arguments.copies.refreshed(self.extra, self.params)
    return self._arguments.extra.inward(extra)

  def _other(self, order: group.Message) -> None:
    what, number = order['do'], order['number']
    if what == STATUS:
      vars(self).update({x: order[x] for x in _SHARED})
    elif what == SHOW_PARAMS:
      self._kept.put(
        number, named.named(self._arguments.params.inward(self.params))
      )
    elif what == SHOW_STATE:
      self._kept.put(number, named.named(self._arguments.model_state()))
    elif what == DETACH:
      self.params = jax.tree.map(jnp.copy, self.params)
    else:
      raise_failure(order)


def raise_failure(order: group.Message) -> None:
  """Raises the error with which process 0 has failed to join."""
  raise UserError([Problem(f'process 0: {order["error"]}', '', '', '')])
