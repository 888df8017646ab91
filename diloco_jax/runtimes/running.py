"""`diloco_jax.run`, which starts a run in this process with any of its runtimes."""

from collections.abc import Callable
import contextlib
import pathlib
import pkgutil
from typing import TYPE_CHECKING

from ml_collections import ConfigDict
import optax

from diloco_jax.algorithm import IslandRule
from diloco_jax.algorithm import MergeFn
from diloco_jax.algorithm import TensorCodec
from diloco_jax.algorithm.uploads import UploadFilter
from diloco_jax.config.schema import ONE_PROGRAM
from diloco_jax.config.schema import RunConfig
from diloco_jax.host import inherited
from diloco_jax.host import program_cache
from diloco_jax.host import releasing
from diloco_jax.host.fs import locations
from diloco_jax.outer_options import OuterRuleOptions
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import process
from diloco_jax.runs.assembly import jax_context
from diloco_jax.runs.assembly import user_objects
from diloco_jax.runs.directory.results import RunResult
from diloco_jax.runtimes import execution
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.training import platforms
from diloco_jax.training.options import InnerOptions

if TYPE_CHECKING:
  from diloco_jax.methods import Factory
  from diloco_jax.runtimes.threads.runtime import ThreadRun

type Optimizer[Options] = (
  optax.GradientTransformation
  | Callable[[Options], optax.GradientTransformation]
)

# The runtimes whose islands are in this process. Only the chosen one is imported.
RUNTIMES = {
  'threads': 'diloco_jax.runtimes.threads.runtime:Threads',
  'virtual': 'diloco_jax.runtimes.virtual.runtime:Virtual',
  ONE_PROGRAM: 'diloco_jax.runtimes.one_program.runtime:OneProgram',
}


def make_runtime(name: str, **options: object) -> execution.Runtime:
  """Imports and returns one of `RUNTIMES`."""
  runtime: execution.Runtime = pkgutil.resolve_name(RUNTIMES[name])(**options)
  return runtime


def _staged(
  workdir: locations.Location | None, runtime: str
) -> contextlib.AbstractContextManager[pathlib.Path | None]:
  if workdir is not None and locations.url_of(workdir):
    from diloco_jax.bucket import writing as bucket_writing

    return bucket_writing.staged(workdir, has_token=runtime != 'virtual')
  return contextlib.nullcontext(
    None if workdir is None else pathlib.Path(workdir)
  )


def run(
  task: Task | Callable[[RunConfig], Task],
  config: ConfigDict | RunConfig,
  runtime: str = 'threads',
  workdir: pathlib.Path | str | None = None,
  during: 'Callable[[ThreadRun], None] | None' = None,
  *,
  params: PyTree = None,
  outer_optimizer: Optimizer[OuterRuleOptions] | None = None,
  inner_optimizer: Optimizer[InnerOptions] | None = None,
  merge: MergeFn | None = None,
  upload: TensorCodec | Callable[[], TensorCodec] | None = None,
  download: TensorCodec | Callable[[], TensorCodec] | None = None,
  island_rule: IslandRule | Callable[[RunConfig], IslandRule] | None = None,
  upload_filter: UploadFilter | None = None,
  callback: object = None,
  method: 'Factory | str | None' = None,
) -> RunResult:
  """Trains in this process, and returns a `RunResult`.

  Args:
    task: A `tasks.base.Task`, or a function from the resolved config to one.
    config: A ConfigDict from `config.default_config`, or a resolved one.
    runtime: `threads` runs in real time. `virtual` simulates time, and is bitwise
      reproducible if the devices are. `one_program` compiles all islands together.
      `launch.runtime` also selects the last two.
    workdir: The run directory or its URL; by default a temporary directory.
      An unfinished run that it already holds is resumed.
    during: Called beside a run in threads, with a `ThreadRun` to control it.
    params: The initial parameters, in place of those of `task.init`.
    outer_optimizer: Replaces `outer.rule`: an optimizer, or a function of its options.
    inner_optimizer: Replaces `inner.optimizer` in the same way.
    merge: Replaces `sync.merge`: a function of `(deltas, weights)`.
    upload: Replaces `sync.upload`: a codec, or a function that returns one.
    download: Replaces `sync.download` in the same way.
    island_rule: Replaces `sync.island_rule`: an `algorithm.IslandRule`, or a
      function from the resolved config to one.
    upload_filter: Replaces `sync.upload_filter` with a function.
    callback: Replaces `metrics.callback` as `island_rule` does: an object with
      `on_merge(merge)` or `on_evaluation(step, params, state)`.
    method: Replaces `config.method`. The objects above beat its parts.

  Raises:
    ValueError: The runtime is unknown, or `during` is given without threads.
    UserError: The configuration is invalid or conflicts with an object, or
      `workdir` holds a run that cannot be resumed.

  Example:
    Here `task` is a linear regression whose true weights are 1 and -2.

    >>> config = diloco_jax.config.default_config()
    >>> config.islands, config.steps, config.data.batch = 2, 40, 8
    >>> config.sync.fragments, config.sync.period = 2, 4
    >>> result = diloco_jax.run(task, config, 'virtual')
    >>> print(result.summary['status'], result.params['w'].round(1))
    ok [ 1. -2.]
  """
  objects: dict[str, object] = {
    'outer.rule': outer_optimizer,
    'inner.optimizer': inner_optimizer,
    'sync.merge': merge,
    'sync.upload': upload,
    'sync.download': download,
    'sync.island_rule': island_rule,
    'sync.upload_filter': upload_filter,
    'metrics.callback': callback,
    'method': method,
  }
  call = execution.Call()
  return run_for(call, task, config, runtime, workdir, during, params, objects)


@releasing.afterwards()
@program_cache.sharing()
@logs.each_warning_once()
@process.interrupted_by_sigterm()
def run_for[Outcome](
  caller: execution.Caller[Outcome],
  task: Task | user_objects.TaskFactory,
  config: ConfigDict | RunConfig,
  runtime: str,
  workdir: locations.Location | None,
  during: 'Callable[[ThreadRun], None] | None' = None,
  params: PyTree = None,
  objects: dict[str, object] | None = None,
) -> Outcome:
  """Implements `run`. `objects` replace the settings they name."""
  if runtime not in RUNTIMES:
    raise ValueError(
      f'runtime {runtime!r}, expected threads or virtual, or {ONE_PROGRAM}'
    )
  configured = getattr(getattr(config, 'launch', None), 'runtime', '')
  if runtime == 'threads' and configured in RUNTIMES:
    runtime = configured
  if during is not None and runtime != 'threads':
    raise ValueError(f'during is for threads, not for {runtime}')
  chosen = make_runtime(runtime, **{'during': during} if during else {})
  platforms.warn_of_missing_extras()
  platforms.require()
  with _staged(workdir, runtime) as folder:
    task, resolved = user_objects.resolve(
      task, config, objects or {}, folder, runtime=runtime
    )
    jax_context.forget_traces(task, resolved)
    with inherited.entered(*jax_context.contexts(task, resolved, runtime)):
      return execution.execute(chosen, resolved, task, folder, caller, params)
