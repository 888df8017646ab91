"""Refuses a run whose defaults would turn the user's method into another one."""

from diloco_jax import algorithm
from diloco_jax.algorithm import island_keys
from diloco_jax.algorithm import keywords
from diloco_jax.config import method as method_lib
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.protocol import settings
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.method import methods
from diloco_jax.training import inner_optimizer


def check_rule(run: RunConfig, rule: algorithm.IslandRule | None) -> None:
  """Raises UserError if the preset has chosen rebasing for a rule with only `send`."""
  is_chosen = 'sync.adopt' in run.given or not run.migrated.runs_as_written
  if run.sync.adopt != settings.REBASE or is_chosen:
    return
  if isinstance(rule, algorithm.IslandRule) and rule.send and not rule.receive:
    got = (
      f'rebase from preset={run.preset}, which would send later whatever your island'
      " rule's message has changed"
    )
    fix = (
      "set it, or a Method's `adopt`, to overwrite to run the rule as written, or to"
      ' rebase if the message approximates the pseudo-gradient'
    )
    raise UserError([Problem('sync.adopt', got, 'your own choice', fix)])


def check_noise(run: RunConfig, task: object, params: PyTree) -> None:
  """Raises UserError if the inner optimizer draws the same numbers on all islands."""
  of_task = getattr(task, 'inner_optimizer', None)
  is_users = of_task is not None or ':' in run.inner.optimizer
  is_chosen = run.inner.shared_noise or not run.migrated.runs_as_written
  if is_chosen or not is_users or run.places == 1:
    return
  try:
    if method_lib.is_part(run.inner.optimizer):
      made = methods.inner_optimizer(run)
    else:
      made = (of_task or inner_optimizer.inner_optimizer)(run.inner)
    tx = keywords.accepting(made)
  except Exception:  # An island reports what is wrong with the user's code.
    return
  if island_keys.draws_shared_noise(tx, params, run.starting_islands):
    fix = f'{island_keys.OWN_NOISE}; if the method needs that, set inner.shared_noise=true'
    raise UserError(
      [Problem('the inner optimizer', island_keys.SHARED_NOISE, '', fix)]
    )
