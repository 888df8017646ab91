"""Describes the settings for `--help`."""

from collections.abc import Iterable, Iterator
import json
import textwrap

from diloco_jax import options
from diloco_jax.config import schema
from diloco_jax.config import tasks
from diloco_jax.config import validation

# Most runs change no other settings.
MAIN = (
  'method', 'preset', 'islands', 'steps', 'task', 'init_from', 'data.path',
  'data.batch', 'data.sequence', 'inner.lr', 'outer.lr', 'sync.period',
  'sync.upload', 'launch.runtime', 'chaos',
)  # fmt: skip
# A run records these for itself, so they are not choices.
RECORDED = (
  'checkpoint.first_hash', 'checkpoint.frozen_digest', 'data.first_shards',
  'sync.data_shards', 'sync.spare_islands', 'sync.limits.checkpoint_every_s',
  'sync.limits.snapshot_every_s', 'checkpoint.base_model',
  'checkpoint.branch_point', 'sync.setup_period',
)  # fmt: skip
# These come last, because a task of your own need not read them.
OF_BUILT_IN_TASKS = ('data', 'model', 'lora')

SCOPES = f"""\
The scope of a setting says who may change it:

- `{options.RUN}`: all islands share it, and it is fixed for the life of the run.
- `{options.CHANGEABLE}`: all islands share it, and it may change on resume.
- `{options.ADJUSTABLE}`: like `{options.CHANGEABLE}`, but running islands rejoin after a change.
- `{options.ISLAND}`: it may differ between islands and change on resume.
"""


def literal(value: object) -> str:
  return (value or "''") if isinstance(value, str) else json.dumps(value)


def default_text(declared: options.Setting) -> str:
  if declared.derived:
    return f'({declared.derived})'
  value = declared.fallback if declared.default is None else declared.default
  return '(unset)' if value is None else literal(value)


def others(task: str) -> dict[str, options.Setting]:
  """Returns the settings of a task that the main ones do not describe."""
  main = schema.declarations(tasks.LANGUAGE_MODEL)
  declared = schema.declarations(task)
  paths = sorted(
    declared, key=lambda x: x.partition('.')[0] in OF_BUILT_IN_TASKS
  )
  return {
    x: declared[x]
    for x in paths
    if x not in RECORDED and not (x in MAIN and declared[x] == main[x])
  }


def _flags(task: str, paths: Iterable[str], *, scopes: bool) -> Iterator[str]:
  declared = schema.declarations(task)
  for path in (x for x in paths if x in declared):
    x = declared[path]
    notes = [validation.describe(x), *(f'needs {need}' for need in x.needs)]
    notes.append(f'runtimes: {x.runtimes}' * (x.runtimes != 'all'))
    text = '; '.join(filter(None, [*notes, f'scope: {x.scope}' * scopes]))
    text = textwrap.fill(f'{x.help} [{text}]' if text else x.help, 74)
    yield f'  --config.{path}={task if path == "task" else default_text(x)}'
    yield textwrap.indent(text, ' ' * 6)


def main_help_text() -> str:
  """Returns the flag, default, help and values of the main settings."""
  title = 'The main settings and their defaults (--helpfull lists all):'
  return '\n'.join([title, *_flags(tasks.LANGUAGE_MODEL, MAIN, scopes=False)])


def help_text(task: str = tasks.LANGUAGE_MODEL) -> str:
  """Returns the flag, default, help, values and scope of a task's settings."""
  title = 'All settings and their defaults, beginning with the main ones:'
  flags = _flags(task, dict.fromkeys([*MAIN, *others(task)]), scopes=True)
  return '\n'.join([SCOPES, title, *flags])
