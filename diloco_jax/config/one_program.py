"""What the settings mean when all islands are one JAX program."""

from diloco_jax.config import schema
from diloco_jax.config import tasks
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

WITH_IT = f'with launch.runtime={schema.ONE_PROGRAM}'
# They determine the shapes of the state, or each island's position in its data.
FIXED = ('islands', 'data.batch', 'sync.download', 'sync.overlap')

# A sweep may name these, although they have no effect; their values are checked.
_TOLERATED = (
  'chaos', 'chaos_speedup', 'checkpoint.wall_every_s', 'sync.shards',
  'sync.token_budget',
)  # fmt: skip
# Any other value would be another experiment than the one that is trained.
_REQUIRED = {
  'chaos': '',
  'launch.unequal': '',
  'sync.round_members': 'all',
  'sync.token_budget': -1,
  'sync.shards': 1,
}


def is_applied(path: str) -> bool:
  """Returns False for the settings of links, processes and failures."""
  declared = schema.declarations(tasks.LANGUAGE_MODEL).get(path)
  if declared is None or path in _TOLERATED:
    return True
  return declared.acts_on(schema.ONE_PROGRAM)


def check(run: RunConfig) -> None:
  """Raises UserError for each setting that needs separate islands."""
  flat, fix = schema.to_flat(run), 'or use launch.runtime=virtual or processes'
  got = {path: repr(flat[path]) for path in _REQUIRED}
  if 'sync.round_members' not in run.given:
    got['sync.round_members'] += f' from preset={run.preset}'
  problems = [
    Problem(path, got[path], f'{x!r} {WITH_IT}', fix)
    for path, x in _REQUIRED.items()
    if flat[path] != x
  ]
  sync = run.sync
  keeps_steps = sync.adopt == 'rebase' or (sync.adopt == 'blend' and sync.alpha)
  longest = sync.period if keeps_steps else sync.period - 1
  if sync.overlap > longest and 'sync.overlap' in run.given:
    expected = f'fewer steps than sync.period {WITH_IT}, or as many with sync.adopt=rebase'
    problems.append(
      Problem('sync.overlap', str(run.sync.overlap), expected, '')
    )
  if problems:
    raise UserError(problems)
