"""Starts a run in this process, with any of its runtimes."""

from collections.abc import Callable, Mapping

from ml_collections import ConfigDict

from diloco_jax.bucket import writing
from diloco_jax.cluster import platforms
from diloco_jax.config.schema import ONE_PROGRAM
from diloco_jax.config.schema import RunConfig
from diloco_jax.fs import locations
from diloco_jax.host import inherited
from diloco_jax.host import releasing
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.assembly import jax_context
from diloco_jax.runs.assembly import user_objects
from diloco_jax.runs.directory.results import RunResult
from diloco_jax.runtimes import execution
from diloco_jax.runtimes import threads
from diloco_jax.runtimes.one_program import entry as program
from diloco_jax.runtimes.roles import process
from diloco_jax.runtimes.virtual import run as virtual
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs


@releasing.afterwards()
@logs.each_warning_once()
@process.interrupted_by_sigterm()
def run(
  task: Task | user_objects.TaskFactory,
  config: ConfigDict | RunConfig,
  runtime: str,
  workdir: locations.Location | None,
  during: Callable[[threads.ThreadRun], None] | None = None,
  params: PyTree = None,
  objects: Mapping[str, object] | None = None,
) -> RunResult:
  """Implements `diloco_jax.run`. `objects` replace the settings they name."""
  if runtime not in ('threads', 'virtual', ONE_PROGRAM):
    raise ValueError(
      f'runtime {runtime!r}, expected threads or virtual, or {ONE_PROGRAM}'
    )
  configured = getattr(getattr(config, 'launch', None), 'runtime', '')
  if runtime == 'threads' and configured in ('virtual', ONE_PROGRAM):
    runtime = configured
  if during is not None and runtime != 'threads':
    raise ValueError(f'during is for threads, not for {runtime}')
  platforms.warn_of_missing_extras()
  platforms.require()
  with writing.staged(workdir, has_token=runtime != 'virtual') as folder:
    task, resolved = user_objects.resolve(
      task, config, objects or {}, folder, runtime=runtime
    )
    jax_context.forget_traces(task, resolved)
    chosen = {
      'threads': threads.Threads(during=during),
      'virtual': virtual.Virtual(),
      ONE_PROGRAM: program.OneProgram(),
    }[runtime]
    with inherited.entered(*jax_context.contexts(task, resolved, runtime)):
      call = execution.Call()
      return execution.execute(chosen, resolved, task, folder, call, params)
