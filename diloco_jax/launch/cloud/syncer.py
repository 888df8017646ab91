"""Keeps the syncer's machine, the syncer and the evaluator running."""

import time

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.launch.cloud import failures
from diloco_jax.launch.cloud import gcloud
from diloco_jax.launch.cloud import services
from diloco_jax.launch.cloud.commands import Commands
from diloco_jax.launch.cloud.failures import say

# The gcloud command that brings a machine in each state back.
_WAKE = {'TERMINATED': 'start', 'STOPPED': 'start', 'SUSPENDED': 'resume'}


class Syncer:
  """The syncer's machine.

  Attributes:
    activity: What it is doing, for the status line.
    island_digest: What islands must have installed. It is empty whenever the
      syncer does not accept them.
    admitting_at: The monotonic time at which the last check began that found
      the syncer accepting islands.
    global_step: The newest global step, if any is known.
    members: The islands that held a lease at `admitting_at`, if known.
    is_complete: Whether the run has ended well.
    error: Why the run cannot go on, if so.
  """

  def __init__(
    self, commands: Commands, project: gcloud.Project, shell: gcloud.Shell
  ):
    self._commands = commands
    self._project = project
    self._shell = shell
    self.host = commands.syncer
    self._digest = commands.syncer_digest()
    self._failures = failures.Failures(shell, 'The syncer')
    self._evaluator = failures.Failures(
      shell, 'The evaluator', services.EVALUATOR_UNIT
    )
    self._has_started = False
    self._has_started_evaluator = False
    self._has_served = False
    self._was_reached = False
    self._unreached, self._locked_out = failures.Streak(), failures.Streak()
    self.members: frozenset[int] | None = None
    self.activity = 'not checked yet'
    self.island_digest = ''
    self.admitting_at = 0.0
    self.global_step: int | None = None
    self.is_complete = False
    self.error: UserError | None = None

  def check(self) -> None:
    """Does what is due. Raises UserError if a command fails."""
    try:
      if self._has_machine():
        self._check_services()
    except UserError as e:
      self.activity = 'not reachable'
      self._note_failed_command(e)
      raise
    self._locked_out.add(False)
    if self._failures.is_crash_loop and self.error is None:
      self.error = failures.RunFailedError('the syncer keeps failing')

  def _note_failed_command(self, error: UserError) -> None:
    """Ends the supervision if waiting will not help."""
    is_locked_out = gcloud.is_locked_out(gcloud.output_of(error))
    stall_s = max(self._commands.job.options.stall_s, failures.STABLE_S)
    if self._locked_out.add(is_locked_out).lasts(0):
      why = 'gcloud is not logged in, or lacks a permission'
    elif self._unreached.add(not self._was_reached).lasts(stall_s):
      why = (
        "the syncer's machine has never answered; check SSH and the firewall"
      )
    else:
      return
    self.error = failures.LostContactError(
      f'{why}. Nothing was deleted; rerun this command to supervise the run'
    )

  def statuses(self) -> tuple[services.Status, services.Status]:
    """Returns the status of the syncer and the evaluator."""
    found = services.parse_status(self._shell(self._commands.syncer_status()))
    if len(found) != 2:
      raise UserError([Problem(self.host.name, 'no status', '', '')])
    return found[0], found[1]

  def _has_machine(self) -> bool:
    """Returns whether the machine runs, after creating it if necessary."""
    found = self._project.find(gcloud.INSTANCE, self.host.zone, self.host.name)
    self.activity = 'being created' if found is None else found.state
    if found is not None and found.state == 'RUNNING':
      return True
    self.island_digest = ''
    if found is None:
      return self._create()
    if found.state in _WAKE:
      say(f"The syncer's machine is {found.state}; starting it.")
      self._shell(self._commands.on_syncer(_WAKE[found.state]))
    return False

  def _create(self) -> bool:
    if self._has_served and not self._commands.job.options.workdir:
      self.error = failures.RunFailedError(
        "the syncer's machine is gone, and the run directory with it; a run "
        'with --workdir=gs://BUCKET/FOLDER survives this'
      )
      return False
    if self._has_served:
      say("The syncer's machine is gone. A new one resumes from the bucket.")
    try:
      self._shell(self._commands.create_syncer())
    except UserError as e:
      if not self._has_served:
        self.error = e
      else:
        self._failures.add(f'has no machine: {e}')
      return False
    return True

  def _check_services(self) -> None:
    began = time.monotonic()
    status, evaluator = self.statuses()
    self._was_reached = True
    self.global_step = status.global_step or self.global_step
    # What follows from these may stop or delete machines, so it is read twice.
    is_unusual = status.is_stopped or status.digest != self._digest
    if is_unusual and not status.agrees_with(self.statuses()[0]):
      return
    if status.digest != self._digest:
      self._install()
    elif not self._has_started:  # An earlier launcher may have seen it end.
      self._start()
    elif status.has_succeeded:
      self.is_complete = True
    elif self._has_refused(status):
      failures.show_log(self._shell, self.host, services.UNIT)
      got = f'exit code {status.exit_code}'
      self.error = UserError([Problem('the syncer', got, '', 'see its log')])
    elif (status.state, status.exit_code) == ('failed', services.EXIT_STOPPED):
      self.error = failures.RunFailedError(
        'the syncer was stopped with SIGINT; rerun this command to resume'
      )
    else:
      is_limited = self._commands.job.limits_restarts
      self._failures.waits_for_storage = self._has_served and not is_limited
      self._failures.check(self.host, [status])
      if status.is_stopped:
        say('The syncer is not running; starting it.')
        self._start()
      elif status.is_listening:
        self._serve(status, began)
        self._keep_evaluator(evaluator)
      else:
        self.activity, self.island_digest = 'starting', ''

  def _has_refused(self, status: services.Status) -> bool:
    """Returns whether the syncer has ended with an error that would recur."""
    if self._has_served and self._commands.job.options.workdir:
      return False  # Its settings were accepted, so the store may be at fault.
    return (status.state, status.exit_code) == ('failed', UserError.EXIT_CODE)

  def _install(self) -> None:
    self.activity, self.island_digest = 'installing', ''
    try:
      for line in self._commands.install_syncer(self._digest):
        self._shell(line)
    except UserError as e:
      self._failures.add(f'could not be installed: {e}')
      return
    self._start()
    self._failures.started()

  def _start(self) -> None:
    self.activity, self.island_digest = 'starting', ''
    self._shell(self._commands.start_syncer())
    self._has_started = True

  def _serve(self, status: services.Status, checked_at: float) -> None:
    if status.is_ending:
      self.activity, self._has_served = 'not admitting islands', True
      self.island_digest = ''
      return
    if not self.island_digest:
      for line in self._commands.fetch_for_islands():
        self._shell(line)
      self.island_digest = self._commands.island_digest(self._digest)
    self.activity, self._has_served = 'running', True
    self.members, self.admitting_at = status.members, checked_at

  def _keep_evaluator(self, evaluator: services.Status) -> None:
    if self._commands.job.options.noevaluator:
      return
    if self._evaluator.is_crash_loop:
      self.activity += ' without an evaluator'
    elif not (self._has_started_evaluator and evaluator.has_succeeded):
      self._check_evaluator(evaluator)

  def _check_evaluator(self, status: services.Status) -> None:
    self._evaluator.check(self.host, [status])
    if self._evaluator.is_crash_loop:
      say('The evaluator keeps failing, so the run goes on without it.')
      self._shell(self.host.ssh(services.stop(services.EVALUATOR_UNIT)))
      return
    if status.is_stopped:
      self._shell(self._commands.start_evaluator())
      self._evaluator.started()
    self._has_started_evaluator = True
