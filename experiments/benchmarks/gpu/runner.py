"""Runs jobs as processes, each with its own log and folder, until a deadline."""

from collections.abc import Callable, Iterator, Sequence
import contextlib
import fcntl
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time
from typing import NamedTuple

import psutil

from experiments.benchmarks.gpu import job as job_lib
from experiments.benchmarks.gpu.parts import STUDY_JOBS_AT_ONCE
from experiments.benchmarks.gpu.parts import Job

OK = 'ok'


class Outcome(NamedTuple):
  """How a job has ended. Its status is OK, 'failed' or 'overran'."""

  job: Job
  status: str
  seconds: float
  figures: dict[str, object]
  log: pathlib.Path


class _Process:
  """A job that has been started. It holds its part's lock as a reader."""

  def __init__(
    self, job: Job, logs: pathlib.Path, scratch: pathlib.Path
  ) -> None:
    self._job, self._log = job, logs / f'{job.name}.log'
    self._folder = tempfile.mkdtemp(dir=scratch)
    self._began = time.monotonic()
    environment = os.environ | {'TMPDIR': self._folder, 'PYTHONUNBUFFERED': '1'}
    environment.setdefault(job_lib.CORPUS_VARIABLE, str(logs / 'corpus'))
    environment.setdefault('JAX_COMPILATION_CACHE_DIR', str(scratch / 'jax'))
    environment.setdefault('TORCHINDUCTOR_CACHE_DIR', str(scratch / 'torch'))
    # The jobs that start together already use all cores.
    environment.setdefault('TORCHINDUCTOR_COMPILE_THREADS', '1')
    if not job.is_alone:
      environment['XLA_PYTHON_CLIENT_PREALLOCATE'] = 'false'
      environment['XLA_PYTHON_CLIENT_MEM_FRACTION'] = '0.9'
    module = f'{__package__}.{job.module}'
    with (scratch / 'lock').open('w') as lock, self._log.open('w') as log:
      fcntl.flock(lock, fcntl.LOCK_SH)
      self._process = psutil.Popen(
        [sys.executable, '-m', module, job.size, *job.arguments],
        stdin=subprocess.DEVNULL,
        stdout=log,
        stderr=subprocess.STDOUT,
        env=environment | {job_lib.LOCK_VARIABLE: str(lock.fileno())},
        pass_fds=[lock.fileno()],
      )

  @property
  def has_ended(self) -> bool:
    return self._process.poll() is not None

  def close(self) -> Outcome:
    """Kills what is left of the job."""
    status = 'failed' if self.has_ended else 'overran'
    with contextlib.suppress(psutil.NoSuchProcess):
      for process in (self._process, *self._process.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
          process.kill()
    figures = {}
    for line in self._log.read_text('utf-8', 'replace').splitlines():
      if line.startswith(job_lib.RESULT) and not self._process.wait():
        status, figures = OK, json.loads(line.removeprefix(job_lib.RESULT))
    shutil.rmtree(self._folder, ignore_errors=True)
    seconds = round(time.monotonic() - self._began, 1)
    return Outcome(self._job, status, seconds, figures, self._log)


def run(
  jobs: Sequence[Job],
  logs: pathlib.Path,
  scratch: pathlib.Path,
  deadline: float,
) -> Iterator[Outcome]:
  """Yields the outcome of each job. Those that need not be alone start together.

  The deadline is on the monotonic clock. No job starts after it.
  """
  together = [x for x in jobs if not x.is_alone]
  for group in (*([x] for x in jobs if x.is_alone), together):
    if time.monotonic() > deadline:
      return
    running = [_Process(x, logs, scratch) for x in group]
    try:
      while running:
        time.sleep(0.1)
        is_late = time.monotonic() > deadline
        for process in [x for x in running if x.has_ended or is_late]:
          running.remove(process)
          yield process.close()
    finally:
      for process in running:
        process.close()


def run_as_wanted(
  wanted: Callable[[], Sequence[Job]],
  logs: pathlib.Path,
  scratch: pathlib.Path,
  deadline: float,
) -> Iterator[Outcome]:
  """Like `run`, for untimed jobs that depend on the results of earlier ones.

  A job that is still running at the deadline has no outcome, and stays wanted.
  """
  started: set[Job] = set()
  running: list[_Process] = []
  try:
    while time.monotonic() < deadline:
      new = [x for x in wanted() if x not in started]
      for job in new[: STUDY_JOBS_AT_ONCE - len(running)]:
        started.add(job)
        running.append(_Process(job, logs, scratch))
      if not running:
        return
      time.sleep(0.5)
      for process in [x for x in running if x.has_ended]:
        running.remove(process)
        yield process.close()
  finally:
    for process in running:
      process.close()
