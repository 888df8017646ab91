"""Trains the runs of a sweep that are not finished yet."""

from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
import multiprocessing
import os
import pathlib
import queue
import shutil
import time

from ml_collections import ConfigDict

from diloco_jax import extensions
from diloco_jax import launch
from diloco_jax.config.schema import RunConfig
from diloco_jax.launch.sweeps import design
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis import summary

Factory = Callable[[RunConfig], Task]


def _train(
  config: ConfigDict,
  folder: pathlib.Path,
  task: Task | Factory | None = None,
  cores: Sequence[int] = (),
) -> str:
  """Trains a run from its start, and returns its error or ''."""
  if cores:
    os.sched_setaffinity(0, cores)
  from diloco_jax import config as config_lib
  from diloco_jax.launch import assembly

  shutil.rmtree(folder, ignore_errors=True)  # Virtual time cannot resume.
  try:
    if task is None:
      task = assembly.make_task(config_lib.resolve(config))
    launch.run(task, config, 'virtual', folder)
  except Exception as error:  # The other arms go on.
    return extensions.describe_error(error)
  return ''


def _in_processes(
  runs: Sequence[design.Run], root: pathlib.Path, jobs: int
) -> Iterator[tuple[design.Run, str]]:
  """Gives each run a process, so that not even a crash affects the others."""
  cores = sorted(getattr(os, 'sched_getaffinity', lambda _: ())(0))
  free: queue.SimpleQueue[list[int]] = queue.SimpleQueue()
  for k in range(jobs):
    free.put(cores[k::jobs])

  def train(run: design.Run) -> tuple[design.Run, str]:
    own, context = free.get(), multiprocessing.get_context('spawn')
    try:
      with futures.ProcessPoolExecutor(1, context) as process:
        done = process.submit(_train, run.config, root / run.folder, None, own)
        return run, done.result()
    except futures.BrokenExecutor:
      return run, 'its process was killed, perhaps for lack of memory'
    finally:
      free.put(own)

  threads = futures.ThreadPoolExecutor(jobs)
  try:
    for done in futures.as_completed([threads.submit(train, x) for x in runs]):
      yield done.result()
  finally:
    threads.shutdown(cancel_futures=True)


def train_all(
  runs: Sequence[design.Run],
  root: pathlib.Path,
  jobs: int,
  task: Task | Factory | None,
) -> dict[str, str]:
  """Trains in `root`, and returns the error of each failed run by its folder."""
  distinct = {x.folder: x for x in runs}
  todo = [
    run
    for name, run in distinct.items()
    if summary.stored_value(root / name, 'status') != summary.OK
  ]
  logs.tell(
    'sweep', f'{len(distinct) - len(todo)} of {len(distinct)} runs are finished'
  )
  results = (
    _in_processes(todo, root, jobs)
    if jobs > 1
    else ((x, _train(x.config, root / x.folder, task)) for x in todo)
  )
  errors, began = {}, time.monotonic()
  for count, (run, error) in enumerate(results, 1):
    if error:
      errors[run.folder], outcome = error, f'failed: {error}'
    else:
      loss = summary.stored_value(root / run.folder, 'eval_loss')
      outcome = f'held-out loss {loss:.4f}' if loss is not None else 'finished'
    left_s = (time.monotonic() - began) / count * (len(todo) - count)
    logs.tell(
      'sweep',
      f'[{count}/{len(todo)}, about {left_s / 60:.0f} min left] {run.arm}, '
      f'seed {run.seed}: {outcome}',
    )
  return errors
