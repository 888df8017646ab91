"""Explains why many of a run's tokens are missing from its model."""

from diloco_jax.protocol.settings import TRACE_ENDED
from diloco_jax.telemetry.analysis import overview
from diloco_jax.telemetry.analysis import reader

SHARE_MIN = 0.85

_ABSENT = (
  'islands were absent, and the others did not make up for their steps; raise'
  ' steps and end the run with sync.token_budget, or use preset=decoupled_diloco'
)
_OVERWRITTEN = (
  'merges overwrote steps that were not merged yet; set sync.adopt=rebase, which'
  ' keeps them, or raise sync.period'
)
_RESET = (
  'islands were reset after rejected updates or a long absence; see the'
  ' rejections in the report, and set sync.guards=false if the updates are healthy'
)
_CRASHED = 'islands stopped before their steps were merged; lower sync.period'
_LATE = (
  'updates arrived too late or were rejected; compress them with sync.upload=int4,'
  ' or raise sync.period'
)
_REPEATED = (
  'the job repeated the steps since its checkpoint after each crash; lower'
  ' checkpoint.every_s'
)
_WITH_A_METHOD = (
  "; to replace a method's setting, use a flag or list it in method_overrides"
)


def _budget_steps(run: overview.Overview, steps: int) -> int:
  """Returns the inner steps of all islands that were to end the run, or 0."""
  has_fixed_steps = (
    run.setting('sync.block') or run.setting('sync.round_members') == 'each'
  )
  if run.history.ending.get('reason') != 'steps' or not has_fixed_steps:
    return 0  # The run has gone on until it had its budget.
  begin = run.history.totals.first_step
  if run.setting('preset') == 'data_parallel':
    return steps - begin
  budget = 0
  for change in run.changes:
    if change.get('setting') == 'islands':
      budget += change['old'] * (change['global_step'] - begin)
      begin = change['global_step']
  return int(budget + run.setting('islands') * (steps - begin))


def warning(run: overview.Overview, summary: reader.Row) -> str:
  """Returns a sentence if a complete run has merged too few tokens, or else ''."""
  if run.history.ending.get('reason') == TRACE_ENDED:
    return (
      f'the trace lost its last machine at step {summary["global_step"] or 0} of'
      f' {summary["steps"]}, which ended the run; lower steps or chaos_speedup'
    )
  first = run.history.totals.first_tokens
  trained = (summary['tokens_trained'] or 0) - first
  is_known = (
    summary['tokens_pending'] is not None and summary['inner_steps_total']
  )
  if trained <= 0 or not is_known or not run.setting('sync.period'):
    return ''
  merged = summary['tokens_merged'] - first
  discarded = summary['tokens_overlap_discarded']
  adopt = run.setting('sync.adopt')
  overwrites = adopt == 'overwrite' or (
    adopt == 'blend' and not run.setting('sync.alpha')
  )
  overlap = run.setting('sync.overlap') / run.setting('sync.period')
  intended = min(discarded, trained * overlap) if overwrites else 0
  budget = (
    _budget_steps(run, summary['steps'])
    * trained
    / summary['inner_steps_total']
  )
  expected = max(trained, budget)
  if merged >= SHARE_MIN * (expected - intended):
    return ''
  is_reset = not overwrites or run.setting('sync.block')
  causes = {
    _ABSENT: budget - trained,
    _RESET if is_reset else _OVERWRITTEN: discarded - intended,
    _CRASHED: summary['tokens_lost'] - discarded,
    _LATE: summary['tokens_pending'],
  }
  cause = max(causes, key=causes.__getitem__)
  if summary['preset'] == 'data_parallel' and summary['faults']:
    cause = _REPEATED
  if run.setting('method') and cause not in (_CRASHED, _REPEATED):
    cause += _WITH_A_METHOD
  whole = "budget's" if budget > trained else 'trained'
  return (
    f'only {merged / expected:.0%} of the {whole} tokens are in the model, mainly'
    f' because {cause}'
  )
