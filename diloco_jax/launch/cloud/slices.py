"""Keeps one TPU slice in existence, and its island running."""

import threading
import time

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.launch.cloud import failures
from diloco_jax.launch.cloud import gcloud
from diloco_jax.launch.cloud import services
from diloco_jax.launch.cloud.commands import Commands
from diloco_jax.launch.cloud.failures import say
from diloco_jax.roles import backoff

# The states in which a slice, or a queued resource, does not recover by itself.
GONE = ('PREEMPTED', 'TERMINATED', 'STOPPED', 'UNKNOWN')
REQUEST_GONE = ('FAILED', 'SUSPENDED')
SILENT_S = 600.0  # Until an unreachable slice or a hung island is replaced.
RETRY_MAX_S = 6 * 3600.0  # The longest wait of a slice that keeps crashing.


class Slice:
  """The slice of one island.

  Attributes:
    host: Its hosts, in the zone where it is or will be requested next.
    activity: What it is doing, for the status line.
    is_ready: Whether it is allocated, and therefore billed.
    is_given_up: Whether its island is not started, for now or for good.
    run_has_trained: Whether the run has made a step, also before this launcher.
  """

  def __init__(
    self,
    index: int,
    commands: Commands,
    project: gcloud.Project,
    shell: gcloud.Shell,
    ending: threading.Event,
  ):
    """Nothing is created or started once `ending` is set."""
    self._index = index
    self._commands = commands
    self._project = project
    self._shell = shell
    self._ending = ending
    self._failures = failures.Failures(shell, f'Island {index}')
    self._left_at: float | None = None  # When exit code 0 was first seen.
    self._broken = failures.Streak()
    self._silent = failures.Streak()
    self._absent = failures.Streak()
    self._refusals = dict.fromkeys(project.zones, 0)  # Permanent, in a row.
    self._admitting_at = 0.0
    self._has_joined = False  # Since its last start.
    self._restarts = 0  # By systemd.
    self._revivals = 0  # Since the island last held a lease.
    self._has_trained = False
    self._others_train = False
    self._awaits_quota = False
    self._present = failures.Streak()
    self._retry_at: float | None = None
    self._is_refused = False  # Whether a refusal has caused the last pause.
    self._retries = 0  # Of crashes, since the island last trained for a while.
    self._crash_wait_s = backoff.RETRY_S
    self.host = commands.slice(index, project.zones[0])
    self.activity = 'waiting for the syncer'
    self.is_ready = False
    self.is_given_up = False
    self.run_has_trained = False

  def check(
    self,
    digest: str,
    admitting_at: float,
    members: frozenset[int] | None = None,
  ) -> None:
    """Does what is due. Raises UserError if a command fails.

    Args:
      digest: What the hosts must have installed.
      admitting_at: When the syncer was last known to accept islands.
      members: The islands that held a lease then, if known.
    """
    found = self._find()
    self._others_train = bool((members or frozenset()) - {self._index})
    if self.is_given_up and not self._resume():
      self._retire()
      return
    # Only a new answer of the syncer shows that the island is not training.
    is_new, self._admitting_at = admitting_at > self._admitting_at, admitting_at
    is_absent = (
      None if members is None or not is_new else self._index not in members
    )
    if is_absent is False:
      self._has_joined, self._revivals = True, 0
    if is_absent is not None:
      self._note_presence(not is_absent)
    if found is not None and self._settle(found):
      return
    if not self.is_ready:
      self._silent.add(False)
    found = found or self._create()
    if found is None or not self.is_ready or self._ending.is_set():
      return
    is_silent = found.is_unresponsive
    try:
      self._check_service(digest, admitting_at, is_absent)
    except UserError:
      self.activity, is_silent = 'not reachable', True
      raise
    finally:
      if is_absent is not None and self._silent.add(
        is_silent and is_absent
      ).lasts(SILENT_S):
        self._replace_silent()
    if self._failures.is_crash_loop and not self.is_given_up:
      self._pause('keeps failing', has_crashed=True)
      self._shell(self.host.ssh(services.stop(services.UNIT)))
      self._retire()

  def _settle(self, found: gcloud.Resource) -> bool:
    """Returns whether a slice is unusable; acts once two checks agree on that."""
    wanted = self._commands.job.slice.name
    is_gone = found.state in (*GONE, *REQUEST_GONE)
    is_other = self.is_ready and found.accelerator_type not in ('', wanted)
    if self._broken.add((is_gone or is_other) and found).count > 1:
      if is_gone:
        self._remove(found)
        self._create()
      else:
        self._give_up(f'is a {found.accelerator_type}, not a {wanted}')
    return is_gone or is_other

  def _may_revive(self, what: str) -> bool:
    """Counts an attempt to bring an island back, or gives the island up."""
    self._revivals += 1
    self._silent.add(False)
    self._absent.add(False)
    if self._revivals >= failures.CHECKS:
      self._pause(f'{what} again', has_crashed=True)
    else:
      say(f'{self.host.name} {what}, and its island is not training.')
    return not self.is_given_up

  def _replace_silent(self) -> None:
    if self._may_revive('is unreachable'):
      self._delete()

  def _delete(self) -> None:
    for found in self._project.slices(self.host.zone):
      if found.name == self.host.name:
        self._project.delete(found)
    self.is_ready = False

  def _note_refusal(self, zone: str, error: str) -> None:
    """Pauses the island if every zone keeps refusing to create its slice."""
    is_permanent = gcloud.is_permanent(error)
    self._refusals[zone] = self._refusals[zone] + 1 if is_permanent else 0
    if min(self._refusals.values()) >= failures.CHECKS:
      # Any other refusal of a resumed run may be due to a mistyped flag.
      self._awaits_quota = self.run_has_trained and 'quota' in error.lower()
      self._pause(f'is refused in every zone ({error})', has_crashed=False)
      self.activity = 'given up'

  def _find(self) -> gcloud.Resource | None:
    """Returns the slice if it is usable or not queued, or else its request."""
    name, zones = self.host.name, self._project.zones
    for zone in sorted(zones, key=lambda x: x != self.host.zone):
      found = self._project.find(gcloud.NODE, zone, name)
      if found is None or found.state != 'READY':
        request = self._project.find(gcloud.REQUEST, zone, name)
        if request and found and request.state == 'ACTIVE':
          request = request._replace(state=found.state)
        found = request or found
      if found is not None:
        self.host = self._commands.slice(self._index, zone)
        self.is_ready = found.state == 'READY'
        self.activity = f'{found.state} in {zone}'
        if self.is_ready:
          self._refusals[zone] = 0
        return found
    self.is_ready = False
    return None

  def _remove(self, found: gcloud.Resource) -> None:
    say(f'{found.name} is {found.state} in {found.zone}. {found.error}'.strip())
    self._project.delete(found)
    self._broken.add(False)
    if found.state == 'FAILED':
      self._note_refusal(found.zone, found.error)
      self._try_next_zone()

  def _try_next_zone(self) -> None:
    zones = self._project.zones
    zone = zones[(zones.index(self.host.zone) + 1) % len(zones)]
    self.host = self._commands.slice(self._index, zone)

  def _create(self) -> gcloud.Resource | None:
    """Tries each zone once."""
    for _ in self._project.zones:
      if self._ending.is_set() or self.is_given_up:
        return None
      self.activity = f'being created in {self.host.zone}'
      try:
        self._shell(self._commands.create_slice(self.host))
      except UserError as e:
        say(f'{self.host.name} was not created in {self.host.zone}: {e}')
        self._note_refusal(self.host.zone, gcloud.output_of(e))
        self._try_next_zone()
      # A command that failed here may still have succeeded there.
      if found := self._find():
        return found
    self.activity = 'could not be created'
    return None

  def _statuses(self) -> list[services.Status]:
    output = self._shell(self.host.ssh(services.status(services.UNIT)))
    hosts = services.parse_status(output)
    if not hosts:
      raise UserError([Problem(self.host.name, 'no status', '', '')])
    return hosts

  def _check_service(
    self, digest: str, admitting_at: float, is_absent: bool | None
  ) -> None:
    hosts = self._statuses()
    if any(x.digest != digest for x in hosts):
      # An installation stops the island, so one reply is not enough.
      if any(x.digest != digest for x in self._statuses()):
        self._install(digest)
      return
    if any(x.has_succeeded for x in hosts):
      # Exit code 0 follows SIGTERM as well as the end of the run. Only a later
      # check of the syncer tells which it was.
      self._left_at = self._left_at or time.monotonic()
      if admitting_at <= self._left_at:
        self.activity = 'exited'
        return
    self._left_at = None
    if (restarts := max(x.restarts for x in hosts)) != self._restarts:
      self._restarts, self._has_joined = restarts, False
    self._failures.waits_for_storage = self._is_worth_keeping()
    self._failures.check(self.host, hosts)
    self.activity = 'running'
    if any(x.state == 'auto-restart' for x in hosts):
      self.activity = 'restarting'
    if any(x.is_stopped for x in hosts) and not self._failures.is_crash_loop:
      self._start()
    elif is_absent is not None:
      self._restart_if_hung(is_absent)

  def _is_worth_keeping(self) -> bool:
    """An on-demand slice may take long to get again, so it outlasts one outage."""
    job = self._commands.job
    if job.options.spot or job.limits_restarts:
      return False
    return self._has_trained and not self._retries

  def _restart_if_hung(self, is_absent: bool) -> None:
    """Before it joins, an island may be tokenizing or compiling for long."""
    stall_s = self._commands.job.options.stall_s
    limit_s = SILENT_S if self._has_joined else max(SILENT_S, stall_s)
    if self._absent.add(is_absent).lasts(limit_s):
      failures.show_log(self._shell, self.host, services.UNIT)
      revives = self._may_revive('has hung')
      self._shell(self.host.ssh(services.kill(services.UNIT)))
      if revives:
        self._start()

  def _install(self, digest: str) -> None:
    self.activity = 'installing'
    try:
      for line in self._commands.install_slice(self.host, digest):
        self._shell(line)
    except UserError as e:
      if self._find() and self.is_ready:  # A preemption is no failure.
        self._failures.add(f'could not be installed: {e}')
      return
    self._start()
    self._failures.started()

  def _start(self) -> None:
    if not self._ending.is_set():
      self.activity, self._has_joined = 'starting', False
      self._absent.add(False)
      self._shell(self._commands.start_island(self.host, self._index))

  def _note_presence(self, is_present: bool) -> None:
    """A restart ends the streak, because an island in a crash loop joins too."""
    streak = self._present.add(is_present and 1 + self._restarts)
    self._has_trained |= streak.lasts(0)
    if streak.lasts(failures.STABLE_S):
      self._retries = 0
      self._crash_wait_s = backoff.RETRY_S

  @property
  def is_expected(self) -> bool:
    """Whether the run waits for this slice if no other one is left.

    All slices may share an outage, so it waits for the first retry after a crash.
    A refused slice is not billed, so it waits for that one without a limit.
    """
    if not self.is_given_up:
      return True
    if self._retry_at is None:
      return False
    if self._is_refused:
      return self._has_trained or self._awaits_quota
    return self._has_trained and self._retries <= 1

  def _pause(self, reason: str, *, has_crashed: bool) -> None:
    """Schedules another attempt, unless the run has never been seen to work."""
    if self._commands.job.limits_restarts or not (
      self._has_trained
      or self._others_train
      or (self._awaits_quota and not has_crashed)
    ):
      self._give_up(reason)
      return
    wait_s = backoff.RETRY_S
    if has_crashed:
      wait_s = self._crash_wait_s
      self._crash_wait_s = min(4 * wait_s, RETRY_MAX_S)
    self.is_given_up = True
    self._is_refused = not has_crashed
    self._retries += has_crashed
    self._retry_at = time.monotonic() + wait_s
    what = 'deleted, and requested' if has_crashed else 'requested'
    say(
      f'{self.host.name} {reason}, so it is {what} again in {wait_s / 60:.0f} minutes.'
    )

  def _resume(self) -> bool:
    """Ends a pause that is over, and returns whether it did."""
    if self._retry_at is None or time.monotonic() < self._retry_at:
      return False
    if not (self._others_train or self.is_expected):
      return False
    self.is_given_up = False
    self._retry_at = None
    self._revivals = 0
    self._failures = failures.Failures(self._shell, f'Island {self._index}')
    return True

  def _give_up(self, reason: str) -> None:
    say(f'{self.host.name} {reason}, so its island is not started again.')
    self.activity = 'IDLE AND BILLED'
    self.is_given_up = True

  def _retire(self) -> None:
    """Deletes a slice that is paused, or given up with --auto_delete."""
    if self._retry_at is not None:
      if self.is_ready:
        self._delete()
      self.activity = 'FAILED, and waiting for its next attempt'
      return
    self.activity = 'IDLE AND BILLED' if self.is_ready else 'given up'
    if self.is_ready and self._commands.job.options.auto_delete:
      self._delete()
      self.activity = 'given up and deleted'
