"""Runs a command in a local folder that is uploaded in the background."""

import _thread
from collections.abc import Callable, Iterator
import contextlib
import pathlib
import signal
import threading
import time
from typing import overload

from diloco_jax.bucket import ownership
from diloco_jax.bucket import reading
from diloco_jax.bucket import store as store_lib
from diloco_jax.bucket import tokens
from diloco_jax.bucket.manifest import DamagedError
from diloco_jax.bucket.mirror import Mirror
from diloco_jax.bucket.ownership import TakenOverError
from diloco_jax.bucket.staging import Staging
from diloco_jax.bucket.store import Store
from diloco_jax.bucket.store import StoreError
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import filesystems
from diloco_jax.host.fs import locations
from diloco_jax.host.fs import mirrors
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import logs

UPLOADS = 3  # Per lease.
_LATE_LEASES = 4  # A copy that is older than this is reported.
_FINAL_ATTEMPTS = 3
_FAILURES = (StoreError, DamagedError, OSError)

_active: dict[pathlib.Path, '_Background'] = {}  # By staging folder.


class IncompleteUploadError(UserError):
  """The command has ended, but the store lacks its last files."""

  EXIT_CODE = 1


class _Background:
  """The threads that renew the lease, upload, and report delays."""

  def __init__(self, mirror: Mirror) -> None:
    self.mirror = mirror
    self.taken_over: TakenOverError | None = None
    self.wake = threading.Event()  # Starts the next upload at once.
    self._lease_s = mirror.owner.head.lease_s
    self._may_interrupt = False
    self._is_ending = False
    self._ended = threading.Event()
    self._failure = ''
    self._is_denied = False  # Whether the credentials caused that failure.
    self._has_sweep_failed = False
    self._has_warned_of_sweep = False
    self._threads: list[threading.Thread] = []
    self._uploader: threading.Thread | None = None
    self._start(self._renew)

  def begin_uploads(self) -> None:
    self.mirror.uploaded_at = time.monotonic()
    self._may_interrupt = threading.current_thread() is threading.main_thread()
    self._uploader = self._start(self._upload_repeatedly)
    self._start(self._report_delays)

  def finish(self) -> str:
    """Uploads what is left; returns why that failed, or the empty string."""
    assert self._uploader is not None
    self._may_interrupt, self._is_ending = False, True
    self.wake.set()
    self._uploader.join()
    return self._failure

  def close(self, wait: bool) -> None:
    self._ended.set()
    self.wake.set()
    for thread in self._threads if wait else ():
      thread.join()

  def _start(self, work: Callable[[], None]) -> threading.Thread:
    def guarded() -> None:
      try:
        work()
      except TakenOverError as e:
        self._stop_run(e)

    thread = threading.Thread(target=guarded, name='bucket', daemon=True)
    self._threads.append(thread)
    thread.start()
    return thread

  def _stop_run(self, error: TakenOverError) -> None:
    is_first, self.taken_over = self.taken_over is None, error
    self.close(wait=False)
    if is_first and self._may_interrupt:
      logs.tell(logs.WARNING, f'stopping the run in {self.mirror.url}: {error}')
      # SIGTERM lets the islands of a syncer wait for its successor.
      is_handled = callable(signal.getsignal(signal.SIGTERM))
      _thread.interrupt_main(signal.SIGTERM if is_handled else signal.SIGINT)

  def _renew(self) -> None:
    while not self._ended.wait(self._lease_s / ownership.RENEWALS):
      if not self.mirror.owner.head.released:
        with contextlib.suppress(*_FAILURES):  # Uploads report the failures.
          self.mirror.renew()

  def _upload_repeatedly(self) -> None:
    attempts = _FINAL_ATTEMPTS
    while attempts:
      if not self._is_ending:
        self.wake.wait(self._lease_s / UPLOADS)
        self.wake.clear()
      if self._ended.is_set():
        return
      is_last = self._is_ending
      self._upload(is_last)
      if is_last:
        attempts = attempts - 1 if self._failure else 0

  def _upload(self, is_last: bool) -> None:
    url, failed_before = self.mirror.url, self._failure
    try:
      self.mirror.upload(is_last)
    except TakenOverError:
      raise
    except Exception as e:  # Whatever it is, the next upload may succeed.
      self._failure = str(e) or repr(e)
      was_denied, self._is_denied = (
        self._is_denied,
        isinstance(e, store_lib.DeniedError),
      )
      if not failed_before or (self._is_denied and not was_denied):
        text = f'an upload to {url} failed and will be repeated: {e}'
        if self._is_denied:
          text += f'; {filesystems.renewal(url)}'
        logs.tell(logs.WARNING, text)
      if is_last or self._is_denied:
        return
    else:
      self._failure = ''
      self._is_denied = False
      if failed_before:
        logs.tell('bucket', f'uploads to {url} work again')
    try:
      self.mirror.owner.sweep()
    except StoreError as e:
      # The first failure may be the start of an outage, which an upload reports.
      is_lasting = self._has_sweep_failed or is_last
      self._has_sweep_failed = True
      if is_lasting and not self._failure and not self._has_warned_of_sweep:
        self._has_warned_of_sweep = True
        logs.tell(logs.WARNING, f'old objects in {url} were not deleted: {e}')
    else:
      self._has_sweep_failed = False

  def _report_delays(self) -> None:
    """It has a thread of its own, because a request may hang for minutes."""
    first_s = limit_s = _LATE_LEASES * self._lease_s
    while not self._ended.wait(self._lease_s / UPLOADS):
      behind_s = time.monotonic() - self.mirror.uploaded_at
      if behind_s > limit_s and not self._is_denied:
        limit_s = 2 * behind_s
        logs.tell(
          logs.WARNING,
          f'{self.mirror.url} is {logs.duration_text(behind_s)} behind this '
          f'machine: {self._failure or "the upload is slow"}',
        )
      elif behind_s < first_s:
        limit_s = first_s


def confirm_ownership(folder: pathlib.Path) -> None:
  """Renews the lease of a staging folder. Raises TakenOverError or StoreError."""
  _active[folder].mirror.renew()


def store_key(folder: pathlib.Path) -> None:
  """Stores the TLS key and the token, if `folder` stages a URL."""
  if url := mirrors.url_behind(folder):
    paths = RunDir(folder).private_key, RunDir(folder).token
    try:
      Store(url).write_all(
        {x.name: x.read_bytes() for x in paths if x.exists()}
      )
    except StoreError as e:
      raise store_lib.refusal(url, e) from e
    mirrors.upload_soon(folder)


def delete_milestone(url: str, step: int | str) -> None:
  """Deletes a milestone of a run in a bucket, for good.

  While the run trains, call it on the syncer's machine. It then takes effect with
  the next upload.

  Raises:
    UserError: There is no such milestone, or another machine owns the run.
  """
  if (run := locations.url_of(url)) is None:
    fix = 'delete the folder of a local milestone yourself'
    raise UserError([Problem(url, 'a local path', 'the URL of a run', fix)])
  reading.local(run, reading.CONFIG)  # A wrong URL must not start a run.
  with contextlib.ExitStack() as stack:
    try:
      Staging(run, locations.MAIN).close()
    except UserError:  # Its owner is on this machine.
      folder = locations.staging(run, locations.MAIN)
    else:
      folder = stack.enter_context(staged(run))
    milestone = RunDir(folder).milestones / str(step)
    if str(step) not in deferred.names(milestone.parent):
      raise UserError([Problem(run, f'step {step}', 'a kept step', '')])
    for name in deferred.names(milestone):
      deferred.delete(milestone / name)
    deferred.delete(milestone)


def _take_over(
  url: str, part: str, has_token: bool, stack: contextlib.ExitStack
) -> _Background:
  store = Store(url)
  if not store.names():
    store.check_bucket()
  reading.check_is_no_plain_copy(store)
  staging = stack.enter_context(contextlib.closing(Staging(url, part)))
  mirror = Mirror(store.below(part), staging)
  background = _Background(mirror)  # A download may take longer than the lease.
  stack.push(lambda kind, *_: background.close(kind is not KeyboardInterrupt))
  try:
    mirror.restore()
    if part == locations.MAIN:
      is_new = not RunDir(mirror.folder).config.exists()
      tokens.restore(store, mirror.folder, create=has_token and is_new)
  except _FAILURES:
    with contextlib.suppress(*_FAILURES, TakenOverError):
      mirror.release()
    raise
  return background


def _outcome(background: _Background) -> UserError | None:
  """Waits for the last upload, and returns what went wrong with it."""
  mirror = background.mirror
  if background.taken_over is None:
    logs.tell('bucket', f'completing the upload to {mirror.url}')
  try:
    failure = background.finish()
  except KeyboardInterrupt:
    text = f'the upload is incomplete; the newest files are in {mirror.folder}'
    logs.tell(logs.WARNING, text)
    raise
  if mirror.owner.head.released and not failure:
    return None
  kept = f'the files of this process are in {mirror.folder}'
  if background.taken_over is not None:
    got = f'a run that this process no longer owns: {background.taken_over}'
    return UserError([Problem(mirror.url, got, '', kept)])
  got = f'an incomplete upload ({failure})'
  fix = f'{kept}; run the same command on this machine to upload them'
  return IncompleteUploadError([Problem(mirror.url, got, '', fix)])


@overload
def staged(
  workdir: locations.Location, part: str = ..., *, has_token: bool = ...
) -> contextlib.AbstractContextManager[pathlib.Path]: ...
@overload
def staged(
  workdir: None, part: str = ..., *, has_token: bool = ...
) -> contextlib.AbstractContextManager[None]: ...
def staged(
  workdir: locations.Location | None,
  part: str = locations.MAIN,
  *,
  has_token: bool = True,
) -> contextlib.AbstractContextManager[pathlib.Path | None]:
  """Yields the local directory in which to write a run.

  For a URL, the directory holds the newest state of the part, is uploaded
  during the block and once more after it. If another process takes the part
  over, the main thread is interrupted.

  Args:
    workdir: A URL. A local path or None is yielded as it is.
    part: `locations.MAIN`, or the name of an island or of the evaluator.
    has_token: Whether a new run needs a token.

  Raises:
    UserError: The store cannot be used, or another process owns the part.
    IncompleteUploadError: The last upload failed.
  """
  if workdir is None:
    return contextlib.nullcontext()
  if url := locations.url_of(workdir):
    return _mirrored(url, part, has_token)
  return contextlib.nullcontext(pathlib.Path(workdir))


@contextlib.contextmanager
def _mirrored(url: str, part: str, has_token: bool) -> Iterator[pathlib.Path]:
  ownership.lease_s()
  with contextlib.ExitStack() as stack:
    try:
      background = _take_over(url, part, has_token, stack)
    except _FAILURES as e:
      raise store_lib.refusal(url, e) from e
    folder = background.mirror.folder
    if background.taken_over is not None:
      got = f'a run that this process no longer owns: {background.taken_over}'
      raise UserError([Problem(url, got, '', '')])
    _active[folder] = background
    stack.callback(_active.pop, folder)
    run_url = background.mirror.url.rpartition('/')[0]
    mirrors.active[folder] = mirrors.Mirror(run_url, background.wake.set)
    stack.callback(mirrors.active.pop, folder)
    background.begin_uploads()
    try:
      yield folder
    except BaseException as e:
      error = _outcome(background)
      if error is not None and background.taken_over is not None:
        raise error from e
      if error is not None:
        logs.tell(logs.WARNING, str(error))
      if isinstance(e, UserError):
        e.problems = tuple(_naming(url, folder, x) for x in e.problems)
      raise
    if error := _outcome(background):
      raise error


def _naming(url: str, folder: pathlib.Path, problem: Problem) -> Problem:
  """Puts the URL that the user gave in place of its staging folder."""
  where = problem.where.replace(f'workdir={folder}', f'workdir={url}')
  return problem._replace(where=where)
