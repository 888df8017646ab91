"""Decides which of the caller's JAX settings a run in this process works with."""

from collections.abc import Iterator
import contextlib
import functools

import jax

from diloco_jax.config import user_code
from diloco_jax.config.conversion import AnyConfig
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import inherited
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.tasks import built_in
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.training.train_step import DEBUG_ADVICE

# JAX keeps these for each thread. Not every supported version has all of them.
_INHERITED = (
  'allow_f16_reductions',
  'debug_infs',
  'debug_nans',
  'default_matmul_precision',
  'default_prng_impl',
  'enable_x64',
  'log_compiles',
  'numpy_rank_promotion',
  'softmax_custom_jvp',
  'threefry_partitionable',
)


def _can_trace(
  task: Task, run: RunConfig, mesh: jax.sharding.Mesh | None
) -> bool:
  with contextlib.suppress(Exception), jax.set_mesh(mesh):
    batch = preparation.blank_batch(task) or Reader(task).first_batch(run.lanes)
    jax.eval_shape(
      lambda key, batch: task.loss(*task.init(key), batch, key, True),
      jax.random.key(0),
      batch,
    )
    return True
  return False


@contextlib.contextmanager
def _on_mesh(mesh: jax.sharding.Mesh | None) -> Iterator[None]:
  try:
    with jax.set_mesh(mesh):
      yield
  except (ValueError, RuntimeError) as error:
    if 'mesh' in f'{error} {error.__cause__}':
      error.add_note(
        "An island has its own mesh. Convert the task's arrays with jax.device_get,"
        ' and let tasks.NnxTask or tasks.LinenTask create an annotated module.'
      )
    raise


def _mesh(task: Task, run: RunConfig) -> Iterator[inherited.Context]:
  """Sets the caller's mesh aside, unless the task refers to its axes."""
  given = jax.sharding.get_mesh()
  if given.empty:
    return
  types = (jax.sharding.AxisType.Auto,) * len(given.axis_names)
  mesh = jax.sharding.Mesh(given.devices, given.axis_names, axis_types=types)
  is_needed = not _can_trace(task, run, None) and _can_trace(task, run, mesh)
  if (
    is_needed or given != mesh or jax.device_count() > 1
  ):  # Else it is harmless.
    yield functools.partial(_on_mesh, mesh if is_needed else None)


def forget_traces(task: object, config: AnyConfig) -> None:
  """Keeps a run with the user's code from seeing what an earlier one has traced.

  A jitted function would otherwise keep the old value of a global variable.
  """
  is_own = task is not None and not built_in.name_of(task)
  if is_own or user_code.named(config):
    jax.clear_caches()


def without_mesh(
  task: Task, run: RunConfig
) -> contextlib.AbstractContextManager[None]:
  return inherited.entered(*_mesh(task, run))


def contexts(
  task: Task, run: RunConfig, runtime: str
) -> Iterator[inherited.Context]:
  """Yields what each thread of the run must enter, and warns of unusable flags."""
  yield from _mesh(task, run)
  for name in _INHERITED:
    setting = getattr(jax, name, None)
    if setting is not None and setting.value != setting.get_global():
      yield functools.partial(setting, setting.value)
  if jax.config.values['jax_disable_jit'] and runtime != 'virtual':
    text = f'jax_disable_jit has no effect with {runtime}; {DEBUG_ADVICE}'
    logs.tell(logs.WARNING, text)
    yield functools.partial(jax.disable_jit, False)


def check_jit(run: RunConfig) -> None:
  """Raises UserError if the command `train` cannot work without compiling."""
  if jax.config.values['jax_disable_jit'] and run.launch.runtime != 'virtual':
    expected = f'False with launch.runtime={run.launch.runtime}'
    raise UserError(
      [Problem('jax_disable_jit', 'True', expected, DEBUG_ADVICE)]
    )
