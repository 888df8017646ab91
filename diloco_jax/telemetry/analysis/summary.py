"""summary.json: the totals of a run, from its folder alone."""

from collections.abc import Mapping
import json
import os
import pathlib
from typing import Any

from diloco_jax.host.fs import disk
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import participants
from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.analysis import contributions
from diloco_jax.telemetry.analysis import divergence
from diloco_jax.telemetry.analysis import overview
from diloco_jax.telemetry.analysis import reader
from diloco_jax.telemetry.analysis import token_use
from diloco_jax.telemetry.analysis import totals as totals_lib
from diloco_jax.telemetry.analysis import vacancies
from diloco_jax.telemetry.analysis.history import TRAFFIC
from diloco_jax.telemetry.analysis.history import History
from diloco_jax.telemetry.event_log import shards

OK = 'ok'
FAILED = 'failed'
INCOMPLETE = 'incomplete'  # It has ended with most of its data unread.
UNFINISHED = 'unfinished'  # A data-parallel job has lost a worker for good.


class AccountingError(Exception):
  """The token books of a run do not add up."""


def check_accounting(run: overview.Overview) -> None:
  """Raises AccountingError if the token counts of a run do not add up."""
  if problems := run.history.accounting_problems():
    raise AccountingError('\n'.join(problems))


def summary_of(
  run: overview.Overview, status: str | None = None
) -> dict[str, Any]:
  """The same of a folder that has been read, without checks."""
  history = run.history
  totals = history.totals
  work = _work(history)
  closing = totals.evaluation
  outpaced = run.setting('sync.pace') == 'quorum'
  outpaced &= run.setting('sync.adopt') != 'rebase'
  by_island = participants.named(
    totals.contributions.rows(outpaced), run.workdir
  )
  slow = contributions.slow_islands(by_island)
  lost = history.final_merges_lost
  stalled = totals.stalled_fragments()
  vacant = totals.vacancies.rows()
  unreported = history.traffic(scalars.UNREPORTED)
  status = status or _status(run)
  if status == OK and totals.sites.is_mostly_unread:
    status = INCOMPLETE
  if status == OK and _has_no_tokens(work, totals.first_tokens):
    status = FAILED
  summary = {
    'status': FAILED if has_diverged(run) else status,
    'preset': run.setting('preset'),
    'islands': run.setting('islands'),
    'steps': history.syncers[0].last.get('steps', run.setting('steps')),
    'global_step': history.global_step,
    **work,
    'merges': totals.merges if totals.accounts else None,
    'effective_h': history.periods.median(slow),
    'evaluated_step': closing.get('global_step'),
    'eval_loss': closing.get('eval_loss'),
    'eval_loss_reference': run.setting('metrics.reference'),
    'eval_accuracy': closing.get('eval_accuracy'),
    **{
      key: value
      for key, value in closing.items()
      if key.startswith(scalars.EVAL) and key != 'eval_loss_reference'
    },
    **history.merge_metrics,
    **({scalars.UNREPORTED: unreported} if unreported else {}),
    'divergence': divergence.describe(run, closing),
    'wall_s': _wall_s(run),
    **_time(history, work['tokens_trained']),
    'timely_share': totals.timely_share(work['inner_steps_total']),
    **{name: history.traffic(name) for name in TRAFFIC},
    **_rounds(run),
    'contributions': by_island,
    'sites': totals.sites.rows(run.workdir),
    'site_warnings': list(totals.sites.warnings(run.workdir)),
    'faults': [
      fault._asdict()
      for fault in history.faults.find(run.processes, run.shards)
    ],
    'params_digest': _params_digest(run),
    **({'final_merges_lost': lost} if lost else {}),
    **({'stalled_fragments': stalled} if stalled else {}),
    **({'vacant_parts': vacant} if vacant else {}),
    **({'branch_step': totals.first_step} if totals.first_step else {}),
    **({'resumes': totals.resumes} if totals.resumes else {}),
    **({'spikes': list(history.spikes)} if history.spikes else {}),
    **({'changes': list(run.changes)} if run.changes else {}),
  }
  if summary['status'] == OK and (text := token_use.warning(run, summary)):
    summary['token_warning'] = text
  return summary


def _has_no_tokens(work: Mapping[str, object], first_tokens: int = 0) -> bool:
  """Returns whether a run has taken steps, but only on batches without a token."""
  return (
    bool(work['inner_steps_total']) and work['tokens_trained'] == first_tokens
  )


def _rounds(run: overview.Overview) -> reader.Row:
  totals = run.history.totals
  found = totals.rounds()
  return found | {
    'islands_live': totals.live_islands.mean,
    'islands_live_in_rounds': found['islands_live'],
  }


def _params_digest(run: overview.Overview) -> str | None:
  """Returns the digest of the final model, unless the run has resumed since."""
  if run.history.ending and run.shards > 1:
    return shards.read_digest(run.workdir) or None
  return run.history.ending.get('params_digest') or None


def has_diverged(run: overview.Overview) -> bool:
  """Returns whether a run diverged too late for its islands to give up."""
  history = run.history
  closing = history.evaluations.last
  if not closing.get('final') or closing['eval_loss'] is not None:
    return False
  return any(
    skipped['step'] == x.last_step['step']
    for x in history.islands.values()
    for skipped in x.last_step.get('skipped', ())
  )


def nonfinite_loss(summary: reader.Row) -> str:
  """Returns a warning if the last held-out loss is not finite, and otherwise ''."""
  if summary['evaluated_step'] is None or summary['eval_loss'] is not None:
    return ''
  return (
    f'the held-out loss at step {summary["evaluated_step"]} is not finite; the model has'
    ' diverged or is certain of a wrong answer, or most held-out batches are corrupt'
  )


def caveats(summary: Mapping[str, Any]) -> list[str]:
  """Returns what a reader of the summary's loss has to know, as sentences."""
  texts = [x for x in map(summary.get, ('divergence', 'token_warning')) if x]
  if _has_no_tokens(summary):
    texts.append(
      'no batch had a token, so nothing was merged; check the masks and batch_tokens'
    )
  if count := summary['steps_skipped']:
    texts.append(
      f'{count} of the inner steps were skipped, because the loss or the'
      ' gradient was not finite'
    )
  if count := summary.get('final_merges_lost'):
    texts.append(
      f'{count} merges are missing from the model, because a shard was killed'
      ' after another had completed the run; raise steps to train further'
    )
  evaluated, reached = summary['evaluated_step'], summary['global_step']
  if text := nonfinite_loss(summary):
    texts.append(text)
  elif evaluated is not None and evaluated < (reached or 0):
    texts.append(
      f'the held-out loss is from step {evaluated}, but the run has reached'
      f' step {reached}'
    )
  texts += stall_warnings(summary) + vacancy_warnings(summary)
  return [*texts, *summary.get('site_warnings', ()), *island_warnings(summary)]


def stall_warnings(summary: reader.Row) -> list[str]:
  return [logs.stall_of(x) for x in summary.get('stalled_fragments', ())]


def vacancy_warnings(summary: reader.Row) -> list[str]:
  return [vacancies.warning(x) for x in summary.get('vacant_parts', ())]


def island_warnings(summary: reader.Row) -> list[str]:
  return [
    x for row in summary.get('contributions', ()) for x in row['warnings']
  ]


def _status(run: overview.Overview) -> str | None:
  if finished := run.history.ending:
    return totals_lib.status_of(finished)
  syncers = [row for row in run.processes if row['role'] == 'syncer']
  if syncers and syncers[-1]['ended_s'] is not None:
    return FAILED
  return None


def _work(history: History) -> dict[str, Any]:
  """Returns the steps and tokens; None where no file has a record of them."""
  work = history.totals.work()
  skipped = sum(x.steps_skipped for x in history.islands.values())
  if not history.islands:
    work |= {
      x: work[x] or None for x in ('inner_steps_total', 'tokens_trained')
    }
  discarded = work.pop('tokens_overlap_discarded')
  return {
    'inner_steps_total': work.pop('inner_steps_total'),
    'steps_skipped': skipped if history.islands else None,
    **work,
    'tokens_repeated': history.tokens_repeated(),
    'tokens_overlap_discarded': discarded,
  }


def _time(history: History, tokens: float | None) -> dict[str, Any]:
  """Training time and what it was used for; None without metrics rows."""
  totals = history.totals.timing.totals()
  downtime_s = history.downtime_s()
  if downtime_s is None or totals.train_s is None:
    return dict.fromkeys(
      ('train_s', 'tokens_per_s', 'goodput', 'global_downtime_s')
    )
  return {
    'train_s': totals.train_s,
    'tokens_per_s': None
    if tokens is None
    else (tokens - history.totals.first_tokens) / totals.train_s,
    'goodput': totals.goodput,
    'global_downtime_s': downtime_s,
  }


def _wall_s(run: overview.Overview) -> float | None:
  """From the run's start to the last thing known of it."""
  times = [run.history.wall_s, *(x['ended_s'] for x in run.processes)]
  return max((x for x in times if x is not None), default=None)


def write_summary(
  workdir: str | os.PathLike, summary: dict[str, Any]
) -> pathlib.Path:
  """Writes summary.json atomically."""
  path = RunDir(workdir).summary
  text = json.dumps(jsonl.finite(summary), indent=2, allow_nan=False)
  disk.write_atomic(path, text + '\n')
  return path


def stored(workdir: str | os.PathLike[str]) -> jsonl.Row:
  """Returns the contents of summary.json, or {} if the run has continued since."""
  paths = RunDir(workdir)
  try:
    if paths.summary.stat().st_mtime_ns < paths.syncer_tape.stat().st_mtime_ns:
      return {}
    return dict(json.loads(paths.summary.read_text(encoding='utf-8')))
  except (OSError, ValueError, TypeError):
    return {}
