"""The context managers that opened a run's directory before `execution.execute`."""

from collections.abc import Iterator, Mapping
import contextlib
import pathlib

from diloco_jax.cluster import monitoring
from diloco_jax.config.schema import RunConfig
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import prepare
from diloco_jax.runs.directory import results
from diloco_jax.runs.directory import virtual_runs
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry.display import report

_RUN = RunDir()


@contextlib.contextmanager
def opened(
  run: RunConfig,
  task: Task,
  workdir: pathlib.Path | None,
  params: PyTree = None,
) -> Iterator[pathlib.Path]:
  """Yields the locked directory of a new or unfinished run in this process."""
  with prepare.or_temporary(workdir) as folder:
    checked = virtual_runs.check(run, run, task, folder, params)
    with contextlib.ExitStack() as stack:
      stack.callback(virtual_runs.lock(checked, params).lock.release)
      virtual_runs.mark_resumable(folder)
      yield folder


@contextlib.contextmanager
def new_run(
  run: RunConfig,
  task: Task,
  workdir: pathlib.Path | None,
  params: PyTree = None,
) -> Iterator[pathlib.Path]:
  with (
    opened(run, task, workdir, params) as folder,
    monitoring.running(run, folder),
  ):
    yield folder


@contextlib.contextmanager
def reported(workdir: pathlib.Path | None) -> Iterator[None]:
  with results.reported_on_error(workdir):
    yield
  if workdir is not None:
    report.write_report(workdir)


_OPENING = {'new_run': new_run, 'new_folder': opened, 'same_folder': opened}
NAMES: dict[str, Mapping[str, object]] = {
  'launch.results': {'reported': reported},
  'launch.rundir.prepare': _OPENING,
  'launch.rundir.results': {'reported': reported},
  'launch.rundir.virtual_runs': {'opened': opened},
  'launch.workdir': {
    'LOCK_FILE': str(_RUN.lock),
    'FOLDERS': tuple(
      map(str, (_RUN.tapes, _RUN.metrics, _RUN.runtime, _RUN.logs))
    ),
    **_OPENING,
  },
}
