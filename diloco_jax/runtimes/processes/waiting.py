"""Applies the rule of `sites.contact` to the process of an island that a user starts."""

from collections.abc import Iterator
import contextlib
import math
import os
import sys
import time
from types import TracebackType
from typing import Self

from diloco_jax.config.schema import RestartOptions
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import NotAdmittedError
from diloco_jax.errors import UserError
from diloco_jax.host import restoring
from diloco_jax.roles import client
from diloco_jax.roles import process
from diloco_jax.runs.directory import invitations
from diloco_jax.runtimes.processes import restarting
from diloco_jax.runtimes.processes import stalls
from diloco_jax.sites import connection
from diloco_jax.sites import contact
from diloco_jax.telemetry import logs
from diloco_jax.transport.base import Endpoint

ABANDON_S = 5.0  # Work that cannot be interrupted gets this long to end.
# A read cannot be interrupted while another process holds the cache's lock, and is
# itself waiting for the syncer. The island then exits without its last checkpoint.
BLOCKED_S = 45.0


class Waiting:
  """Tells each phase of an island when to stop, and sends its heartbeats.

  Attributes:
    wait_s: The longest time without contact with the syncer.
    endpoint: That of the present incarnation, if there is one.
    has_leader: Whether another process of the island tells this one when to stop.
    watchdog: Recognizes a stall of the training.
  """

  def __init__(
    self, endpoint: Endpoint, access: invitations.Access, wait_s: float
  ) -> None:
    """Takes a new connection to the syncer of shard 0, and closes it at the exit."""
    self.wait_s = wait_s
    self.endpoint: connection.Watched | None = None
    self.has_leader = False
    inherited = restarting.supervisor.inherited
    self.watchdog = stalls.Watchdog(inherited.stall_count)
    self._access = access
    self._options = RestartOptions()
    self._is_abandonable = False
    self._overdue_since = math.inf  # Since when it should have left.
    self._contact = contact.Contact(
      endpoint, access.island, wait_s, inherited.lost_at, self._on_poll
    )

  def __enter__(self) -> Self:
    self._contact.start()
    return self

  def __exit__(
    self,
    kind: type[BaseException] | None,
    error: BaseException | None,
    traceback: TracebackType | None,
  ) -> None:
    is_crash = isinstance(error, Exception) and not isinstance(error, UserError)
    self._contact.close(may_restart=is_crash)
    if isinstance(error, NotAdmittedError):
      restarting.supervisor.on_dismissed()
    restarting.supervisor.heartbeat(
      self._options.start_timeout_s, self._contact.lost_at
    )

  def on_config(self, run: RunConfig) -> None:
    self._options = run.launch.restart
    restarting.supervisor.on_config(run)

  def on_step(self) -> None:
    self.watchdog.on_progress()
    restarting.supervisor.on_step()

  def reason(self) -> str:
    """Returns why the island should leave now, or ''."""
    reason = self._contact.reason
    endpoint = self.endpoint
    # A joined island first receives the final model, and evaluates it.
    hears_of_end = self.has_leader or (endpoint and endpoint.hears_of_end)
    if reason == contact.ENDED and hears_of_end:
      return ''
    # The request that meets this refusal names the flag that is wrong.
    if reason == contact.REVOKED and not self._access.name:
      return ''
    return reason

  def is_in_vain(self) -> bool:
    """Returns whether the answer to a request is no longer worth waiting for."""
    is_lost = self._contact.lost_at is not None
    return bool(self.reason() or (is_lost and self._contact.has_ended))

  def gives_up_reading(self) -> bool:
    """Returns whether the island should stop waiting for the syncer's tokens."""
    is_lost = self._contact.lost_at is not None
    return self.is_in_vain() or (is_lost and process.is_stopping())

  def is_outage(self) -> bool:
    """Returns whether the syncer is unreachable.

    Raises:
      InterruptedError: The island should stop waiting for its tokens.
    """
    if self.gives_up_reading():
      raise InterruptedError('The syncer sends no data.')
    return self._contact.lost_at is not None

  def raise_if_failed(self) -> None:
    """Raises UserError after an expired wait or a refusal."""
    address = self._access.address
    if self._contact.reason == contact.EXPIRED:
      raise client.no_answer(address, self.wait_s, self._contact.trouble)
    if self._contact.reason == contact.REVOKED:
      raise client.not_admitted(address, self._contact.refusal)

  def conclude(self) -> None:
    """Reports why an island that is not training has stopped. Raises UserError."""
    self.raise_if_failed()
    if self._contact.has_ended:
      logs.tell('ended', 'the run has ended before this island could join it')

  @contextlib.contextmanager
  def abandonable(self) -> Iterator[None]:
    """Marks work that cannot be interrupted, such as compiling, and saves nothing.

    If the island should leave meanwhile, a command exits. A call from the user's
    program finishes that work first.
    """
    self._is_abandonable = True
    try:
      yield
    finally:
      self._is_abandonable = False

  def _on_poll(self) -> None:
    lost_at = self._contact.lost_at
    time_left_s = self.watchdog.time_left_s(
      self._options, is_outage=lost_at is not None
    )
    restarting.supervisor.heartbeat(time_left_s, lost_at)
    if self._contact.has_ended or self.reason():
      restarting.supervisor.on_dismissed()
    if restoring.owns_process and self._is_overdue():
      self._exit()

  def _is_overdue(self) -> bool:
    now = time.monotonic()
    is_busy = self._is_abandonable or self.watchdog.may_need_tokens
    if not (is_busy and self.reason()):
      self._overdue_since = math.inf
      return False
    self._overdue_since = min(self._overdue_since, now)
    limit_s = ABANDON_S if self._is_abandonable else BLOCKED_S
    return now - self._overdue_since >= limit_s

  def _exit(self) -> None:
    code = 0
    try:
      self.conclude()
    except UserError as error:
      code = process.told(error)
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)
