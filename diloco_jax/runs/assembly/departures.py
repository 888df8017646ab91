"""Reports the values that a run uses in place of the configured ones."""

from collections.abc import Mapping
import functools
import json
import pathlib
import sys

from diloco_jax.config import resume
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import UserError
from diloco_jax.protocol import settings
from diloco_jax.protocol.syncer import schedule
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis import description
from diloco_jax.telemetry.event_log import tape
from diloco_jax.training.trainer import Trainer


def tell_at_start(
  asked: RunConfig, planned: assembly.Layout, is_resumed: bool = False
) -> None:
  """Reports what the model's layout and a resumed run have decided.

  Args:
    asked: The configuration as the user has given it.
    planned: What the run uses.
    is_resumed: Whether the run has trained before.
  """
  run = planned.run
  # `tell_algorithm` names the fragments of a method, which nobody has asked for.
  lines = [] if run.method else list(planned.messages)
  mine, used = schema.to_flat(asked), schema.to_flat(run)
  told = (
    *resume.BOOKKEEPING,
    'data.reader',
    'steps',
    'inner.total_steps',
    *(['sync.fragments'] if planned.messages else []),
  )
  kept = [
    f'{x}={json.dumps(used[x])} instead of {json.dumps(mine[x])}'
    for x in mine
    if x not in told and not x.startswith('migrated.') and mine[x] != used[x]
  ]
  if kept:
    lead = 'keeps the defaults it began with' if is_resumed else 'uses'
    lines.append(f'the run {lead}: {", ".join(kept)}')
  if run.checkpoint.first_hash and run.lanes > run.places:
    lines.append(
      f'the run keeps its {run.lanes} data shards; islands also read those of '
      'absent islands, unless their task cannot switch shards'
    )
  for line in lines:
    logs.tell('departure', line, to=functools.partial(print, file=sys.stderr))


def tell_algorithm(run: RunConfig, task: Task) -> None:
  """Prints what the config, its method and its preset amount to."""
  flat = schema.to_flat(run) | {'method_args': run.method_args.to_dict()}
  text = description.line(flat.get, hasattr(task, 'inner_optimizer'))
  logs.remark('algorithm', text)


def tell_of_copies(run: RunConfig, trainer: Trainer) -> None:
  """Says so if `inner.relative_state` acts although the user has not chosen it."""
  if trainer.optimizer.moves_copies and 'inner.relative_state' not in run.given:
    logs.remark(
      'algorithm',
      'the inner optimizer keeps a copy of the parameters, which will follow'
      ' every merge. This cancels a drift correction, which needs'
      ' inner.relative_state=false; set it to true to confirm the default',
    )


def warn_of_period(
  workdir: pathlib.Path,
  summary: Mapping[str, object],
  *,
  was_watched: bool = True,
) -> None:
  """Warns if the effective H of a run has exceeded `sync.period`.

  Args:
    workdir: The run directory.
    summary: Its summary.
    was_watched: Whether the syncer's warnings were shown, so that one about the
      period need not be repeated.
  """
  reached = summary['effective_h']
  try:
    run = serialization.load(workdir)
  except (UserError, OSError):  # A report can be made without the settings.
    return
  if run.is_one_program:  # It merges on its schedule.
    return
  sync = run.sync
  if sync.mode != settings.FREE or not isinstance(reached, int | float):
    return
  if not schedule.is_stretched(reached, sync.period):
    return
  lines = tape.iterate_recent(RunDir(workdir).syncer_tape)
  if was_watched and any(x['kind'] == 'pace_warning' for x in lines):
    return
  logs.tell(
    logs.WARNING,
    f'fragments were merged every {reached:.1f} steps instead of every '
    f'sync.period={sync.period}',
  )
