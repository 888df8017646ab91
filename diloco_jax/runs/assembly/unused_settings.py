"""Warns about settings that cannot take effect, also with the user's task."""

from diloco_jax.config import recipes
from diloco_jax.config import schema
from diloco_jax.config import unused
from diloco_jax.config.schema import RunConfig
from diloco_jax.host import extensions
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs


def warn(run: RunConfig, task: Task) -> None:
  """Warns of settings without effect, and of islands that add little."""
  for line in (*unused.warnings(run), *_task_warnings(run, task)):
    logs.tell(logs.WARNING, line)
  if hint := recipes.advice(run):
    logs.tell(logs.WARNING, hint)


def _task_warnings(run: RunConfig, task: Task) -> list[str]:
  paths = [
    x
    for x in unused.changed(run)
    if x.startswith(('model.', 'data.')) and x not in unused.APPLIED
  ]
  if extensions.is_path(run.task):  # A factory may read any of them.
    return []
  if run.method:  # It may read `setup.width`.
    paths = [x for x in paths if x != 'model.width']
  flat = schema.to_flat(run)

  def held(path: str) -> object:
    section, name = path.split('.')
    return getattr(getattr(task, section, None), name, None)

  reason = 'on a task object, unless you have built it from these settings'
  return unused.warning((x for x in paths if held(x) != flat[x]), reason)
