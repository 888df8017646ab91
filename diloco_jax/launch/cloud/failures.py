"""Tells a service that crashed once from one that keeps crashing."""

from collections.abc import Sequence
import math
import re
import sys
import time

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.launch.cloud import gcloud
from diloco_jax.launch.cloud import services

LIMIT = 5  # Checks that find a new failure, until the service is given up.
CHECKS = 3  # That must agree before a silence or a refusal counts.
STABLE_S = 600.0  # After this long without a failure, the count starts anew.
STORAGE_S = (
  2 * 3600.0
)  # An outage of the shared storage is waited out this long.
# The errors of `bucket` and `data.remote`, and those of a mounted file system.
_STORAGE_ERROR = re.compile(
  r'a store that answers|a readable token shard|The download of .* keeps failing'
  r'|cannot be fetched from|check the URL|Stale file handle|Input/output error'
  r'|Transport endpoint is not connected|Disk quota exceeded'
)


class RunFailedError(UserError):
  """The run cannot go on, for a reason other than its settings."""

  EXIT_CODE = 1

  def __init__(self, text: str):
    super().__init__([Problem(text, '', '', '')])


class LostContactError(RunFailedError):
  """The launcher cannot supervise, so it knows nothing of the run's health."""


class Streak:
  """Counts the checks in a row that have found the same thing."""

  def __init__(self) -> None:
    self._found: object = None
    self._since_s = 0.0
    self.count = 0

  def add(self, found: object) -> 'Streak':
    """Notes the result of a check. A false one ends the streak."""
    if not found or found != self._found:
      self._found, self._since_s, self.count = found, time.monotonic(), 0
    self.count += bool(found)
    return self

  def lasts(self, seconds: float) -> bool:
    """Returns whether several checks have agreed for at least this long."""
    return self.count >= CHECKS and time.monotonic() - self._since_s >= seconds


def say(text: str) -> None:
  """Prints a message in one write, because several threads do so."""
  sys.stderr.write(f'{text}\n')


def show_log(shell: gcloud.Shell, host: gcloud.Host, unit: str) -> str:
  """Prints and returns the end of a service's log, or why it cannot be read."""
  try:
    text = shell(host.ssh(services.log(unit))).rstrip()
  except UserError as e:
    text = f'The log cannot be read: {e}'
  say(f'--- Log of {unit} on {host.name} ---\n{text}\n---')
  return text


class Failures:
  """Counts the failures of one service, and shows its log after each.

  Attributes:
    waits_for_storage: Whether failures that the shared storage causes count only
      after `STORAGE_S`.
  """

  def __init__(self, shell: gcloud.Shell, who: str, unit: str = services.UNIT):
    self._shell = shell
    self._who = who
    self._unit = unit
    self.waits_for_storage = False
    self._outage = (-math.inf, -math.inf)  # Its first and its last failure.
    self._count = 0
    self._last_s = 0.0
    self._restarts: int | None = None  # None until the service is first seen.

  @property
  def is_crash_loop(self) -> bool:
    return self._count >= LIMIT

  def add(self, what: str) -> None:
    """Counts and reports one failure."""
    now = time.monotonic()
    self._count = 1 + (self._count if now - self._last_s < STABLE_S else 0)
    self._last_s = now
    say(f'{self._who} {what} (failure {self._count} of {LIMIT})')

  def started(self) -> None:
    """Notes that the launcher has started the service anew."""
    self._restarts = 0

  def check(self, host: gcloud.Host, hosts: Sequence[services.Status]) -> None:
    """Counts a failure if a process has ended since the last check."""
    before, self._restarts = self._restarts, max(x.restarts for x in hosts)
    if before is None:  # What happened before this launcher began is over.
      return
    ended = [x for x in hosts if x.state in ('failed', 'exited')]
    if ended:
      what = f'has exited with code {max(x.exit_code for x in ended)}'
    elif self._restarts > before:
      what = 'has crashed and was restarted'
    else:
      return
    if left_s := self._excused_s(show_log(self._shell, host, self._unit)):
      say(
        f'{self._who} {what}, because the shared storage fails. It is kept and'
        f' billed for up to {left_s / 60:.0f} more minutes.'
      )
    else:
      self.add(what)

  def _excused_s(self, log: str) -> float:
    """Returns how much longer a failure with this log is waited out."""
    if not self.waits_for_storage or not _STORAGE_ERROR.search(log):
      return 0.0
    now = time.monotonic()
    first, last = self._outage
    if now - last >= STORAGE_S / 4:  # A failing start may take many minutes.
      first = now
    self._outage = first, now
    return max(0.0, first + STORAGE_S - now)
