"""How an island or an evaluator starts, and which exit code it ends with.

The processes of a launcher and those that a user starts share these steps.
"""

from collections.abc import Callable
import pathlib

from diloco_jax.config.schema import RunConfig
from diloco_jax.data.provenance import Fingerprint
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.island.multihost import group
from diloco_jax.protocol.island import state as island_state
from diloco_jax.protocol.settings import RECONFIGURED
from diloco_jax.roles import island as island_role
from diloco_jax.roles import process
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import data_check
from diloco_jax.runs.corpus import preparation
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import process_table

SUPERSEDED = 'superseded'
# The exit codes of islands that the run still needs, by why they have ended.
_EXIT_CODES = {
  island_state.UNHEALTHY: process_table.EXIT_UNHEALTHY,
  'alone': process_table.EXIT_RESTART,
  RECONFIGURED: process_table.EXIT_RESTART,
  island_state.FORGOTTEN: process_table.EXIT_RESTART,
}


def exit_code(reason: str, *, has_launcher: bool) -> int:
  """Returns the exit code of an island's first process."""
  # A service manager would restart it, and it would replace its successor.
  if reason == SUPERSEDED and has_launcher:
    return process_table.EXIT_SUPERSEDED
  return _EXIT_CODES.get(reason, 0)


def prepare_data(
  run: RunConfig,
  task: Task,
  who: str,
  recorded: Callable[[Fingerprint], Fingerprint | None],
  on_progress: Callable[[], None] = lambda: None,
  *,
  is_invited: bool = False,
) -> bool | None:
  """Tokenizes an island's data, and warns if it differs from the run's.

  Args:
    run: The island's configuration.
    task: Its task.
    who: Its name in the warning.
    recorded: Returns the run's fingerprint, given the island's.
    on_progress: Called regularly while the data is tokenized.
    is_invited: Whether it has joined with an invitation.

  Returns:
    Whether it differs, or None if there is nothing to compare.
  """
  if not (mine := preparation.prepare(task, on_progress)):
    return None
  if run.counts_epochs and mine.source == data_check.DEFAULT_CORPUS:
    fix = "pass --config.data.path with this island's data"
    raise UserError(
      [Problem('data.path', 'nothing, in a run with data.epochs', '', fix)]
    )
  is_demo = mine.source == data_check.DEFAULT_CORPUS
  # An invited island cannot make that text the run's data by joining first.
  theirs = recorded(
    mine._replace(explicit=run.names_own_data or (is_demo and is_invited))
  )
  mine = mine._replace(explicit=run.names_own_data)
  if is_demo and is_invited and not (theirs and theirs.source == mine.source):
    got = 'nothing, so this island would train on demonstration text'
    fix = "pass --config.data.path with this island's data"
    raise UserError([Problem('data.path', got, '', fix)])
  if theirs and theirs.digest != mine.digest:
    data_check.refuse_other_tokens(mine, theirs)
  data_check.compare(who, mine, theirs)
  if theirs is None:  # It is the first, so nobody is known to have its files.
    return mine.explicit
  return theirs.digest != mine.digest


def follow(
  run: RunConfig,
  task: Task,
  link: group.Link,
  shares_core: bool = False,
  workdir: pathlib.Path | None = None,
  is_outage: Callable[[], bool] = bool,
) -> int:
  """Runs any process of an island but the first, and returns its exit code."""
  process.on_signals(lambda reason: None)  # The first one gets them too.
  reason = island_role.follow(run, task, link, shares_core, workdir, is_outage)
  return process_table.EXIT_PEER_LOST if reason in _EXIT_CODES else 0


def evaluation_task(
  run: RunConfig, on_progress: Callable[[], None] = lambda: None
) -> Task:
  """Sets up an evaluator's log, and returns its task with the data prepared."""
  process.choose_log(run, 'evaluator', 0)
  task: Task = assembly.make_task(run)
  preparation.prepare(task, on_progress)
  return assembly.with_workers(run, task)
