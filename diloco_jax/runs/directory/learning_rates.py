"""Reports the learning rates with which a branch or a resumed run continues."""

from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.options import is_path
from diloco_jax.runs.saved_models import progress
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.training.options import InnerOptions


def _is_built_in(run: RunConfig, task: Task | None) -> bool:
  return not is_path(run.inner.optimizer) and not hasattr(
    task, 'inner_optimizer'
  )


def _described(peaks: InnerOptions, rate: float) -> str:
  """Returns the rate of each optimizer, given that of AdamW."""
  if peaks.optimizer != 'muon':
    return f'{rate:.3g}'
  return (
    f'{rate * peaks.muon_lr / peaks.lr:.3g} for Muon and {rate:.3g} for AdamW'
  )


def tell_of_branch(run: RunConfig, parent: RunConfig, task: Task) -> None:
  """Prints the first rates of a new branch, and how its schedule was changed."""
  point = run.branch
  check_not_zero(run, task, point.step, point.tokens)
  if not _is_built_in(run, task) or not _is_built_in(parent, task):
    return
  peaks, branched = progress.inner_schedule(run)
  own = _described(peaks, progress.learning_rate(run, point.step, point.tokens))
  theirs = _described(progress.inner_schedule(parent)[0], point.learning_rate)
  logs.remark(
    'branch', f"the learning rate continues at {own}; the parent's was {theirs}"
  )
  if branched.warms_up:
    logs.remark(
      'branch',
      'this branch is longer than its parent, so the learning rate warms up to '
      'its own schedule, and the loss may rise at first',
    )
  for name in ('lr', 'muon_lr') if peaks.optimizer == 'muon' else ('lr',):
    asked, used = getattr(run.inner, name), getattr(peaks, name)
    if used < asked != getattr(parent.inner, name):
      logs.tell(
        logs.WARNING,
        f'inner.{name}={asked:.3g} acts as {used:.3g}, because a branch that is '
        "already decaying never exceeds its parent's learning rate. To raise it, "
        'branch before the decay or lower inner.decay_fraction.',
      )


def check_not_zero(
  run: RunConfig, task: Task | None, step: int, tokens: int
) -> None:
  """Raises UserError if the schedule has ended at zero before this step."""
  if step >= run.steps or not run.inner.lr or not _is_built_in(run, task):
    return
  # A rate that rises at all does so in the next step.
  ahead = range(step, min(step + 2, run.steps))
  if not any(progress.learning_rate(run, x, tokens) for x in ahead):
    problem = Problem(
      f'inner.total_steps={run.inner.total_steps}',
      f'a learning rate of 0 from global step {step} to the end',
      '',
      f'raise it to {run.steps}, or branch from an earlier step',
    )
    raise UserError([problem])
