"""Numbers and decisions as people read them."""

from collections.abc import Callable, Mapping
from typing import Any

Row = Mapping[str, Any]


# Numbers for people.


def count_text(value: float | None) -> str:
  """1234567 -> '1.23M'."""
  if value is None:
    return '-'
  for limit, letter in ((1e12, 'T'), (1e9, 'G'), (1e6, 'M'), (1e3, 'k')):
    if abs(value) >= limit:
      return f'{value / limit:.3g}{letter}'
  return f'{value:.3g}'


def bytes_text(value: float | None) -> str:
  return '-' if value is None else f'{count_text(value)}B'


def duration_text(seconds: float | None) -> str:
  """3725 -> '1h02m'; 65 -> '1m05s'."""
  if seconds is None:
    return '-'
  whole = round(seconds)
  if whole >= 3600:
    return f'{whole // 3600}h{whole % 3600 // 60:02d}m'
  if whole >= 60:
    return f'{whole // 60}m{whole % 60:02d}s'
  return f'{whole}s'


def number_text(value: float | None, form: str) -> str:
  return '-' if value is None else format(value, form)


# Decisions as sentences.


def _pace_warning(line: Row) -> str:
  told = (
    f'warning: fragments are merged every {line.get("reached")} steps,'
    f' configured {line.get("period")}: rounds take'
    f' {line.get("round_steps")} steps'
  )
  overlap = line.get('overlap_that_would_do')
  stride = line.get('stride_that_would_do')
  if overlap is not None:
    told += f'; sync.overlap={overlap} would do'
  if stride is not None:
    told += f', or {stride} steps between rounds'
  return told


def _who(line: Row) -> str:
  island = line.get('island')
  if isinstance(island, int) and island < 0:
    return 'evaluator'
  return f'island {island}'


SENTENCES: dict[str, Callable[[Row], str]] = {
  'run_started': lambda x: (
    f'syncer started (incarnation {x.get("incarnation")})'
  ),
  'started_without': lambda x: (
    f'warning: started without {x.get("missing")} of the islands'
  ),
  'joined': lambda x: (
    f'{_who(x)} joined (incarnation {x.get("incarnation")}, {x.get("entry")})'
  ),
  'left': lambda x: f'{_who(x)} left: {x.get("reason")}',
  'lapsed': lambda x: (
    f'{_who(x)} lapsed: no progress for {x.get("silent_s")} s'
  ),
  'readmitted': lambda x: f'{_who(x)} is back',
  'samples_returned': lambda x: f'{_who(x)} is gone: others read its samples',
  'quarantined': lambda x: f'{_who(x)} quarantined after repeated refusals',
  'refused': lambda x: (
    f'{_who(x)}: contribution to fragment {x.get("fragment")} refused:'
    f' {x.get("reason")}'
  ),
  'hello_refused': lambda x: (
    f'a newcomer was refused: {x.get("detail") or x.get("reason")}'
  ),
  'pace_warning': _pace_warning,
  'eval': lambda x: (
    f'eval at step {x.get("global_step")}:'
    f' loss {number_text(x.get("eval_loss"), ".4f")}'
    + (
      f', accuracy {x["eval_accuracy"]:.4f}'
      if x.get('eval_accuracy') is not None
      else ''
    )
  ),
  'draining': lambda x: 'last round of every fragment',
  'reopened': lambda x: (
    f'training continues: {x.get("steps_left")} steps were lost with an island'
  ),
  'finished': lambda x: (
    f'finished: {x.get("reason")}, global step {x.get("global_step")},'
    f' {x.get("merges")} merges'
  ),
}
