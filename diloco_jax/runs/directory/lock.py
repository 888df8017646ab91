"""Keeps a second run out of a run directory."""

import contextlib
import os
import pathlib
import secrets
import time

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import heartbeat
from diloco_jax.host.fs import disk
from diloco_jax.run_dir import RunDir

_HEARTBEAT_S = 0.5
_PATIENCE_S = 3.0  # A holder whose heartbeat pauses for this long has ended.


class Lock:
  """Held by the process that trains in a directory, at most until it ends.

  On a file system without locks, the holder keeps rewriting the lock file instead.
  """

  def __init__(self, workdir: pathlib.Path) -> None:
    """Takes the lock. Raises UserError if another process has it, or OSError."""
    self._workdir, self._path = workdir, RunDir(workdir).lock
    self._path.parent.mkdir(parents=True, exist_ok=True)
    with contextlib.ExitStack() as stack:
      file = stack.enter_context(self._path.open('a+', encoding='utf-8'))
      try:
        is_free = disk.lock(file.fileno(), wait=False)
      except OSError:
        self._claim()
        stack.enter_context(heartbeat.repeated(self._beat, _HEARTBEAT_S))
      else:
        if not is_free:
          raise self._refusal()
        file.truncate(0)
        os.write(file.fileno(), str(os.getpid()).encode())
      self._held = stack.pop_all()

  def _beat(self) -> None:
    # A full disk must not end the heartbeat.
    with contextlib.suppress(OSError):
      self._write()

  def _write(self) -> str:
    text = f'{os.getpid()} {secrets.token_hex(8)}'
    self._path.write_text(text, 'utf-8')
    return text

  def _claim(self) -> None:
    """Writes the file, which a holder or a simultaneous start would overwrite."""
    text = self._write()
    time.sleep(_PATIENCE_S)
    if self._path.read_text('utf-8') != text:
      raise self._refusal()

  def _refusal(self) -> UserError:
    owner, *_ = *self._path.read_text('utf-8').split(), 'unknown'
    problem = Problem(
      f'--workdir={self._workdir}',
      f'a run that is going on, process {owner}',
      'a folder in which nothing runs',
      'wait for it, end it by that pid, or name another folder',
    )
    return UserError([problem])

  def release(self) -> None:
    self._held.close()
