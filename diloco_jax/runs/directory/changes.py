"""The history of the settings that resumes of a run have changed."""

import datetime
import json
import pathlib

from diloco_jax.config import resume
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config import unused
from diloco_jax.config.schema import RunConfig
from diloco_jax.config.serialization import Change
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.protocol.syncer import machine
from diloco_jax.protocol.syncer.tape_reader import Memory
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import shards
from diloco_jax.runs.directory import learning_rates
from diloco_jax.runs.directory import resume as resume_lib
from diloco_jax.runs.saved_models import newest
from diloco_jax.runs.saved_models import progress
from diloco_jax.runs.saved_models import saved_states
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs

_BUDGETS = ('steps', 'inner.total_steps', 'sync.token_budget')
_HELD_OUT = {'metrics.eval_tokens', 'data.eval_path', 'data.sequence'}
# These settings do not decide a complete run's model or its held-out metrics, or name
# files whose contents are compared.
_WITHOUT_EFFECT = (
  'chaos', 'checkpoint.', 'mesh.', 'method_overrides',
  'data.cache_', 'data.eval_path', 'data.path', 'data.stall_s', 'data.workers',
  'launch.',
  'metrics.brief', 'metrics.eval_every_', 'metrics.eval_on', 'metrics.eval_time_share',
  'metrics.log_format', 'metrics.profile_', 'metrics.status_', 'metrics.tape_',
  'metrics.tensorboard', 'metrics.wandb_',
  'model.attention', 'model.loss_chunk', 'model.remat', 'model.splash_block',
)  # fmt: skip


def _changed(run: RunConfig, workdir: pathlib.Path) -> list[str]:
  old, new = schema.to_flat(serialization.load(workdir)), schema.to_flat(run)
  return [
    x for x in new if x not in resume.BOOKKEEPING and new[x] != old.get(x)
  ]


def names_tokenizer(run: RunConfig, workdir: pathlib.Path) -> bool:
  """Returns whether the only change names the tokenizer of the run's token files."""
  return _changed(run, workdir) == ['data.tokenizer']


def affect_held_out(run: RunConfig, workdir: pathlib.Path) -> bool:
  """Returns whether a resume's changes select other held-out tokens."""
  return not _HELD_OUT.isdisjoint(_changed(run, workdir))


def _is_deciding(path: str) -> bool:
  return path == 'launch.unequal' or not path.startswith(_WITHOUT_EFFECT)


def check_none(run: RunConfig, workdir: pathlib.Path) -> None:
  """Raises UserError if a complete run is given settings with another result."""
  stored = serialization.load(workdir)
  # A default may have changed since the run began.
  ignored = {*schema.GIVEN_PATHS} - {*run.given, *stored.given} | {
    'data.tokenizer'
  }
  if run.method:
    ignored |= {*stored.migrated.unchosen_by_method}
  paths = [x for x in _changed(run, workdir) if x not in ignored]
  if deciding := [x for x in paths if _is_deciding(x)]:
    listed = resume.listed(run, stored, deciding)
    problem = Problem(
      f'workdir={workdir}',
      f'a complete run with other settings: {listed}',
      'the same settings, or a higher budget',
      f'restore them or name another folder, which may set branch_from={workdir}',
    )
    raise UserError([problem])
  for line in unused.warning(
    paths, 'on a complete run, which keeps its settings'
  ):
    logs.tell(logs.WARNING, line)


def updated(
  planned: assembly.Layout,
  workdir: pathlib.Path,
  task: Task | None = None,
  memory: Memory | None = None,
) -> list[Change]:
  """Returns the run's history with this resume's changes, and reports those.

  Args:
    planned: The run that resumes.
    workdir: Its directory.
    task: Its task.
    memory: What the syncer will remember, if that is not all that it has logged.
  """
  history = serialization.load_changes(workdir)
  before = serialization.load(workdir)
  old = schema.to_flat(before)
  new = schema.to_flat(planned.run)
  if not (paths := _changed(planned.run, workdir)):
    return history
  incarnation, step, tokens = position(planned, workdir, memory)
  time = datetime.datetime.now(datetime.UTC).isoformat(timespec='seconds')
  added = [
    Change(x, old.get(x), new[x], step, time, incarnation) for x in paths
  ]
  listed = ', '.join(
    f'{x.setting} from {json.dumps(x.old)} to {json.dumps(x.new)}'
    for x in added
  )
  fields = {'changes': [x._asdict() for x in added]}
  logs.tell('changed', f'changed at global step {step}: {listed}', fields)
  rates = [
    progress.learning_rate(x, step, tokens) for x in (before, planned.run)
  ]
  is_extended = not set(paths).isdisjoint(_BUDGETS) and 'inner.lr' not in paths
  if (
    is_extended
    and rates[1] > 1.05 * rates[0]
    and not hasattr(task, 'inner_optimizer')
  ):
    logs.tell(
      'changed',
      f'the longer schedule raises the learning rate from {rates[0]:.3g} to {rates[1]:.3g},'
      ' so the loss may rise at first; a branch from before the decay avoids that',
    )
  if not set(paths).isdisjoint(_BUDGETS):
    learning_rates.check_not_zero(planned.run, task, step, tokens)
  return history + added


def position(
  planned: assembly.Layout, workdir: pathlib.Path, memory: Memory | None
) -> tuple[int, int, int]:
  """Returns the last incarnation, and the step and tokens that the run resumes at."""
  first = planned.run.branch
  if planned.run.is_one_program:
    last = newest.last_decisions(workdir)
    saved = saved_states.listed(workdir)
    steps = [x.step for x in saved if x.kind == saved_states.CHECKPOINT]
    step = max(
      steps, default=last.get('exported', {}).get('global_step', first.step)
    )
    return last.get('run_started', {}).get('incarnation', 0), step, 0
  settings = shards.of(planned, 0).settings
  memory = memory or resume_lib.read_past(workdir, settings).memory
  if memory is None:
    return 0, first.step, first.tokens
  state = machine.initial(
    settings, incarnation=memory.incarnation + 1, memory=memory
  )
  tokens = first.tokens + sum(memory.merged.values()) // sum(settings.sizes)
  return memory.incarnation, machine.begin(state, 0.0)[0].global_step, tokens


def as_of(workdir: pathlib.Path, incarnation: int) -> RunConfig:
  """Returns the settings with which an incarnation of the syncer has run."""
  run = serialization.load(workdir)
  flat = schema.to_flat(run)
  for change in reversed(serialization.load_changes(workdir)):
    if incarnation <= change.incarnation:
      flat[change.setting] = change.old
  return serialization.build(schema.unflatten(flat), run.given)
