"""The background work that accompanies a run on every runtime."""

from collections.abc import Callable, Iterator
import contextlib
import pathlib
import sys

from diloco_jax.config.schema import RunConfig
from diloco_jax.host import heartbeat
from diloco_jax.runs.monitoring import tracking
from diloco_jax.runs.monitoring.disk_space import DiskWatch
from diloco_jax.runs.monitoring.summarizer import Summarizer
from diloco_jax.telemetry import participants
from diloco_jax.telemetry.analysis.live_reader import RunView
from diloco_jax.telemetry.display.progress import Progress
from diloco_jax.telemetry.display.progress import RunInfo

DISK_EVERY_S = 5.0
SUMMARY_EVERY_S = 30.0


def _repeated(
  check: Callable[[], None], every_s: float
) -> contextlib.AbstractContextManager[None]:
  def tolerant() -> None:
    with contextlib.suppress(OSError):  # The next check may succeed.
      check()

  return heartbeat.repeated(tolerant, every_s)


def watching_disk(
  workdir: pathlib.Path | None,
) -> contextlib.AbstractContextManager[None]:
  """Warns during the block if the directory's disk is nearly full."""
  if workdir is None:
    return contextlib.nullcontext()
  return _repeated(DiskWatch(workdir).check, DISK_EVERY_S)


@contextlib.contextmanager
def running(run: RunConfig, workdir: pathlib.Path) -> Iterator[None]:
  """Watches the disk, caches the run's history and uploads its metrics."""
  with (
    tracking.uploading(run, workdir),
    watching_disk(workdir),
    contextlib.closing(Summarizer(workdir, run.sync.shards)) as summarizer,
    _repeated(summarizer.check, SUMMARY_EVERY_S),
  ):
    yield


def follow(run: RunConfig, workdir: pathlib.Path) -> tuple[RunView, Progress]:
  """Returns a view of the run and a display of its progress from now on."""
  view = RunView(workdir, shards=run.sync.shards)
  view.keep_up()
  view.take_decisions()  # A resumed run does not repeat its earlier events.
  info = RunInfo(
    islands=run.island_count,
    steps=run.steps,
    period=run.sync.period,
    preset=run.preset,
    names=participants.names(workdir),
  )
  return view, Progress(view, info, sys.stderr)
