"""Checks all machines of a run in parallel, until it ends or fails."""

from collections.abc import Callable
import concurrent.futures
import functools
import threading
import time

from diloco_jax.errors import UserError
from diloco_jax.launch.cloud import cleanup
from diloco_jax.launch.cloud import failures
from diloco_jax.launch.cloud import gcloud
from diloco_jax.launch.cloud import services
from diloco_jax.launch.cloud.commands import Commands
from diloco_jax.launch.cloud.failures import say
from diloco_jax.launch.cloud.slices import Slice
from diloco_jax.launch.cloud.syncer import Syncer
from diloco_jax.runtimes.processes import supervision

STATUS_EVERY_S = 60.0  # The longest pause between two equal status lines.
START_CHECK_S = 10.0  # The longest pause while nothing is serving yet.
_WAIT_S = 1.0  # The shortest wait for the commands of one check.


class Supervisor:
  """Runs one job. Each machine has a thread, so that none delays another."""

  def __init__(self, commands: Commands, shell: gcloud.Shell):
    """The files must have been staged."""
    self._commands = commands
    self._options = options = commands.job.options
    self._shell = shell
    self._project = gcloud.Project(options, shell)
    self._ending = threading.Event()
    self._syncer = Syncer(commands, self._project, shell)
    self._slices = [
      Slice(k, commands, self._project, shell, self._ending)
      for k in range(options.slices)
    ]
    self._pool = concurrent.futures.ThreadPoolExecutor(
      options.slices + 1, 'machine'
    )
    self._checks: dict[str, concurrent.futures.Future[None]] = {}
    self._due_at = 0.0  # Of the next check.
    self._said = ('', 0.0)  # The last status line, and when.
    self._progress: tuple[int | None, float] = (None, time.monotonic())

  def run(self) -> None:
    """Returns when the run is complete. Raises UserError if it fails."""
    try:
      self._note_existing_slices()
      outcome = supervision.supervise(self)
      error = self._syncer.error
      if outcome is supervision.Outcome.NO_ISLANDS:
        error = failures.RunFailedError('no island is left; see the logs above')
      self._ending.set()
      # A slice that is still being created has to be found afterwards.
      while self._wait(STATUS_EVERY_S):
        self._say_status()
    finally:
      self._ending.set()
      self._pool.shutdown(wait=False)
    if not isinstance(error, failures.LostContactError):
      cleanup.release_slices(self._options, self._project)
    if error is not None:
      raise error
    if not self._options.noevaluator:
      self._finish_evaluation()

  @property
  def over(self) -> bool:
    return self._syncer.is_complete

  @property
  def has_lost_a_syncer(self) -> bool:
    return self._syncer.error is not None

  @property
  def has_islands(self) -> bool:
    return any(x.is_expected for x in self._slices)

  def attend(self) -> None:
    """Checks the syncer, and then all slices at once."""
    syncer, began = self._syncer, time.monotonic()
    every_s = self._options.look_every_s
    check = self._submit(syncer.host.name, syncer.check)
    concurrent.futures.wait([check], max(every_s, _WAIT_S))
    if self.over or self.has_lost_a_syncer:
      return
    if digest := syncer.island_digest:
      for x in self._slices:
        x.run_has_trained = bool(syncer.global_step)
        look = functools.partial(
          x.check, digest, syncer.admitting_at, syncer.members
        )
        self._submit(x.host.name, look)
      self._wait(max(began + every_s - time.monotonic(), _WAIT_S))
    elif not any(x.is_ready for x in self._slices):
      every_s = min(every_s, START_CHECK_S)
    self._say_status()
    if self.has_islands:
      self._check_progress()
    self._due_at = began + every_s

  def wait(self) -> None:
    time.sleep(max(0.0, self._due_at - time.monotonic()))

  def _submit(
    self, name: str, check: Callable[[], None]
  ) -> concurrent.futures.Future[None]:
    """Starts a check, unless the previous one of this name is still running."""

    def tolerant() -> None:
      try:
        check()
      except UserError as e:
        say(f'{name}: a command failed and will be retried: {e}')

    if name in self._checks and self._checks[name].done():
      self._checks.pop(name).result()  # Raises what was not expected.
    if name not in self._checks:
      self._checks[name] = self._pool.submit(tolerant)
    return self._checks[name]

  def _wait(self, timeout_s: float) -> bool:
    """Waits for the checks, and returns whether any is still running."""
    waited = concurrent.futures.wait(self._checks.values(), timeout_s)
    return bool(waited.not_done)

  def _say_status(self) -> None:
    step = self._syncer.global_step
    parts = [] if step is None else [f'global step {step}']
    parts.append(f'{self._syncer.host.name}: {self._syncer.activity}')
    parts += [f'{x.host.name}: {x.activity}' for x in self._slices]
    self._say_regularly('; '.join(parts))

  def _say_regularly(self, text: str) -> None:
    now = time.monotonic()
    if text != self._said[0] or now - self._said[1] >= STATUS_EVERY_S / 2:
      self._said = (text, now)
      say(f'[{time.strftime("%H:%M:%S")}] {text}')

  def _note_existing_slices(self) -> None:
    """Reports the slices of an earlier launcher, which are billed already."""
    wanted = {x.host.name: x for x in self._slices}
    for found in self._project.own_slices():
      if found.name not in wanted:
        line = self._project.deletion(found.kind, found.zone, found.name)
        say(f'{found.name} is beyond --slices and still billed: {line}')
      elif found.state in ('READY', 'ACTIVE'):
        wanted[found.name].is_ready = True
        wanted[found.name].activity = 'billed while waiting for the syncer'

  def _check_progress(self) -> None:
    """Shows the logs if slices are billed and the global step stands still."""
    now, step = time.monotonic(), self._syncer.global_step
    billed = [x.host for x in self._slices if x.is_ready]
    if step != self._progress[0] or not billed:
      self._progress = (step, now)
    elif (stalled_s := now - self._progress[1]) >= self._options.stall_s:
      self._progress = (step, now)
      say(
        f'NO PROGRESS for {stalled_s:.0f} s, and {len(billed)} slices are '
        f'billed. To delete them:\n  {cleanup.command(self._options, "slices")}'
      )
      for host in (self._syncer.host, billed[0]):
        failures.show_log(self._shell, host, services.UNIT)

  def _finish_evaluation(self) -> None:
    """Waits for the final evaluation, and adds it to the summary."""
    deadline = time.monotonic() + self._options.stall_s
    try:
      while not (status := self._syncer.statuses()[1]).is_stopped:
        if time.monotonic() > deadline:
          break
        self._say_regularly('Waiting for the final evaluation.')
        time.sleep(min(self._options.look_every_s, START_CHECK_S))
      if status.has_succeeded:
        if not self._options.workdir:  # A bucket is summarized when it is read.
          say(self._shell(self._commands.report()).rstrip())
        return
      failures.show_log(self._shell, self._syncer.host, services.EVALUATOR_UNIT)
    except UserError as e:
      say(str(e))
    say(
      'The summary lacks the final evaluation. To evaluate the model, run '
      '`diloco-jax evaluate` on the results.'
    )
