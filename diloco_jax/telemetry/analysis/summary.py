"""summary.json: the totals of a run, from its folder alone."""

from collections.abc import Mapping
import functools
import json
import os
import pathlib
from typing import Any

import numpy as np

from diloco_jax.fs import disk
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import participants
from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.analysis import accounting
from diloco_jax.telemetry.analysis import contributions
from diloco_jax.telemetry.analysis import divergence
from diloco_jax.telemetry.analysis import faults
from diloco_jax.telemetry.analysis import reader
from diloco_jax.telemetry.analysis import totals as totals_lib

OK = 'ok'
INTERRUPTED = 'interrupted'
FAILED = 'failed'
INCOMPLETE = 'incomplete'  # It has ended with most of its data unread.


class AccountingError(Exception):
  """The token books of a run do not add up."""


def summarize(
  workdir: str | os.PathLike, status: str | None = None, strict: bool = True
) -> dict[str, Any]:
  """The totals of a run; None where unknown.

  Args:
    workdir: the run folder.
    status: ok, interrupted or failed, where the caller knows; otherwise it is
      told from the folder.
    strict: raise where the books do not add up, or a file is malformed.

  Raises:
    UserError: it is not the folder of a run.
    AccountingError: trained != merged + lost + pending, or merges and totals
      differ.
    MalformedLineError: with file and line.
  """
  run = reader.load(workdir, strict)
  problems = [
    x for tape in run.tapes for x in accounting.accounting_problems(tape)
  ]
  if strict and problems:
    raise AccountingError('\n'.join(problems))
  return summary_of(run, status)


def summary_of(
  run: reader.RunFolder, status: str | None = None
) -> dict[str, Any]:
  """The same of a folder that has been read, without checks."""
  totals = totals_lib.of(run)
  work = _work(run, totals)
  finished = ending(run)
  closing = totals.evaluation
  by_island = participants.named(totals.contributions.rows(), run.workdir)
  slow = contributions.slow_islands(by_island)
  lost = sum(
    x['merges']
    for lines in run.tapes
    for x in lines
    if x['kind'] == 'final_merges_lost'
  )
  status = status or _status(run)
  if status == OK and totals.sites.is_mostly_unread:
    status = INCOMPLETE
  return {
    'status': FAILED if has_diverged(run) else status,
    'preset': run.setting('preset'),
    'islands': run.setting('islands'),
    'steps': (run.syncer or [{}])[-1].get('steps', run.setting('steps')),
    'global_step': _global_step(run),
    **work,
    'merges': totals.merges if run.tape else None,
    'effective_h': accounting.effective_h(run.tape, _is_each(run), slow),
    'evaluated_step': closing.get('global_step'),
    'eval_loss': closing.get('eval_loss'),
    'eval_loss_reference': run.setting('metrics.reference'),
    'eval_accuracy': closing.get('eval_accuracy'),
    **{
      key: value
      for key, value in closing.items()
      if key.startswith(scalars.EVAL) and key != 'eval_loss_reference'
    },
    'divergence': divergence.describe(run, closing),
    'wall_s': _wall_s(run),
    **_time(run, totals, work['tokens_trained']),
    'timely_share': totals.timely_share(work['inner_steps_total']),
    **{
      name: _traffic(run, name)
      for name in ('bytes_up', 'bytes_down', 'bulk_up', 'bulk_down')
    },
    **totals.rounds(),
    'contributions': by_island,
    'sites': totals.sites.rows(run.workdir),
    'site_warnings': list(totals.sites.warnings(run.workdir)),
    'faults': [fault._asdict() for fault in faults.find(run)],
    'params_digest': finished.get('params_digest') or None,
    **({'final_merges_lost': lost} if lost else {}),
    **({'changes': list(run.changes)} if run.changes else {}),
  }


def ending(run: reader.RunFolder) -> reader.Row:
  """Returns the `finished` line, or {} if the run has resumed since."""
  lines = run.kind('finished')
  for line in reversed(run.tapes[0]):
    if line['kind'] in ('finished', 'recovered', 'merge'):
      return lines[-1] if line['kind'] == 'finished' and lines else {}
  return {}


def _global_step(run: reader.RunFolder) -> int | None:
  """A syncer that is stopped before it has recovered finishes at step 0."""
  steps = [
    x.get('global_step') for x in run.kind('merge', 'exported', 'finished')
  ]
  return next(filter(None, reversed(steps)), None)


def has_diverged(run: reader.RunFolder) -> bool:
  """Returns whether a run diverged too late for its islands to give up."""
  closing = _last_evaluation(run)
  if not closing.get('final') or closing['eval_loss'] is not None:
    return False
  last = [[*filter(accounting.steps_of, x)][-1:] for x in run.islands.values()]
  return any(
    skipped['step'] == row['step']
    for rows in last
    for row in rows
    for skipped in row.get('skipped', ())
  )


def caveats(summary: Mapping[str, Any]) -> list[str]:
  """Returns what a reader of the summary's loss has to know, as sentences."""
  texts = [x for x in [summary.get('divergence')] if x]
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
  if evaluated is not None and summary['eval_loss'] is None:
    texts.append(
      f'the held-out loss at step {evaluated} is not finite; the model has'
      ' diverged, or most held-out batches are corrupt'
    )
  elif evaluated is not None and evaluated < (reached or 0):
    texts.append(
      f'the held-out loss is from step {evaluated}, but the run has reached'
      f' step {reached}'
    )
  return [*texts, *summary.get('site_warnings', ()), *island_warnings(summary)]


def island_warnings(summary: reader.Row) -> list[str]:
  return [
    x for row in summary.get('contributions', ()) for x in row['warnings']
  ]


def _traffic(run: reader.RunFolder, name: str) -> int | float | None:
  """Bytes of all syncers."""
  totals = [
    accounting.counter_total(row.get(name) for row in rows)
    for rows in run.shard_rows or (run.syncer,)
  ]
  known = [x for x in totals if x is not None]
  return sum(known) if known else None


def _status(run: reader.RunFolder) -> str | None:
  if finished := ending(run):
    return totals_lib.status_of(finished)
  syncers = [row for row in run.processes if row['role'] == 'syncer']
  if syncers and syncers[-1]['ended_s'] is not None:
    return FAILED
  return None


def _is_each(run: reader.RunFolder) -> bool:
  return any(line['mode'] == 'each' for line in run.kind('run_started'))


def _last_evaluation(run: reader.RunFolder) -> reader.Row:
  return functools.reduce(
    accounting.newer_evaluation, run.evaluator or run.sites, {}
  )


def _work(run: reader.RunFolder, totals: totals_lib.Totals) -> dict[str, Any]:
  """Returns the steps and tokens; None where no file has a record of them."""
  work = totals.work()
  skipped = sum(row.get('steps_skipped', 0) for row in run.rows)
  if not run.rows:
    work |= {
      x: work[x] or None for x in ('inner_steps_total', 'tokens_trained')
    }
  discarded = work.pop('tokens_overlap_discarded')
  return {
    'inner_steps_total': work.pop('inner_steps_total'),
    'steps_skipped': skipped if run.rows else None,
    **work,
    'tokens_repeated': accounting.tokens_repeated(run.tape, run.islands),
    'tokens_overlap_discarded': discarded,
  }


def _time(
  run: reader.RunFolder, all_totals: totals_lib.Totals, tokens: float | None
) -> dict[str, Any]:
  """Training time and what it was used for; None without metrics rows."""
  totals = all_totals.timing.totals()
  median_s = accounting.median_step_s(run.rows)
  finished_s = np.sort(
    np.concatenate(
      [
        np.zeros(0),
        *(accounting.finish_times_s(rows) for rows in run.islands.values()),
      ]
    )
  )
  if median_s is None or totals.train_s is None:
    return dict.fromkeys(
      ('train_s', 'tokens_per_s', 'goodput', 'global_downtime_s')
    )
  return {
    'train_s': totals.train_s,
    'tokens_per_s': None if tokens is None else tokens / totals.train_s,
    'goodput': totals.goodput,
    'global_downtime_s': accounting.downtime_s(finished_s, median_s),
  }


def _wall_s(run: reader.RunFolder) -> float | None:
  """From the run's start to the last thing known of it."""
  times = [x['t_s'] for x in (*run.tape, *run.rows, *run.syncer)]
  times += [x['t_s'] for x in run.evaluator]
  times += [x['ended_s'] for x in run.processes if x['ended_s'] is not None]
  return max(times) if times else None


def write_summary(
  workdir: str | os.PathLike, summary: dict[str, Any]
) -> pathlib.Path:
  """Writes summary.json atomically."""
  path = RunDir(workdir).summary
  text = json.dumps(jsonl.finite(summary), indent=2, allow_nan=False)
  disk.write_atomic(path, text + '\n')
  return path


def stored_value(workdir: str | os.PathLike, key: str) -> object:
  """Returns an entry of summary.json, or None if the run has continued since."""
  paths = RunDir(workdir)
  try:
    if paths.summary.stat().st_mtime < paths.syncer_tape.stat().st_mtime:
      return None
    return json.loads(paths.summary.read_text(encoding='utf-8'))[key]
  except (OSError, ValueError, KeyError, TypeError):
    return None
