"""summary.json: the totals of a run, from its folder alone."""

from collections.abc import Mapping
import functools
import json
import os
import pathlib
from typing import Any

import numpy as np

from diloco_jax.fs import disk
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.analysis import accounting
from diloco_jax.telemetry.analysis import divergence
from diloco_jax.telemetry.analysis import faults
from diloco_jax.telemetry.analysis import goodput
from diloco_jax.telemetry.analysis import reader

OK = 'ok'
INTERRUPTED = 'interrupted'
FAILED = 'failed'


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
  counts = accounting.participation(run.tape)
  finished = ending(run)
  closing = _last_evaluation(run)
  return {
    'status': FAILED if has_diverged(run) else status or _status(run),
    'preset': run.setting('preset'),
    'islands': run.setting('islands'),
    'steps': run.setting('steps'),
    'global_step': _global_step(run),
    **_work(run),
    'merges': len(run.kind('merge')) if run.tape else None,
    'effective_h': accounting.effective_h(run.tape, _is_each(run)),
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
    **_time(run),
    **{
      name: _traffic(run, name)
      for name in ('bytes_up', 'bytes_down', 'bulk_up', 'bulk_down')
    },
    'islands_live': counts.live,
    'islands_participating': counts.participating,
    'islands_committed': counts.committed,
    'refusals': _count(run, 'refused'),
    'rounds_closed': _count(run, 'round_closed'),
    'faults': [fault._asdict() for fault in faults.find(run)],
    'params_digest': finished.get('params_digest') or None,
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
  return texts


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
    reason = finished['reason']
    if reason in tape_reader.DONE:
      return OK
    return FAILED if faults.is_bad_leave(reason) else INTERRUPTED
  syncers = [row for row in run.processes if row['role'] == 'syncer']
  if syncers and syncers[-1]['ended_s'] is not None:
    return FAILED
  return None


def _is_each(run: reader.RunFolder) -> bool:
  return any(line['mode'] == 'each' for line in run.kind('run_started'))


def _last_evaluation(run: reader.RunFolder) -> reader.Row:
  return functools.reduce(accounting.newer_evaluation, run.evaluator, {})


def inner_steps(run: reader.RunFolder) -> int | None:
  """Inner steps of all islands, those done again after a restart included.

  Metrics rows count every step; an incarnation without rows counts by what
  it reported.
  """
  steps: dict[tuple[int, int], int] = {}
  for key, line in accounting.island_totals(run.tape).items():
    steps[key] = line['steps']
  counted: dict[tuple[int, int], int] = {}
  for island, rows in run.islands.items():
    for row in rows:
      key = (island, row.get('incarnation'))
      counted[key] = counted.get(key, 0) + accounting.steps_of(row)
  steps.update(counted)
  return sum(steps.values()) if steps else None


def _work(run: reader.RunFolder) -> dict[str, Any]:
  parameters = sum(accounting.sizes_of(run.tape))
  books = accounting.token_params(run.tape)
  trained: Any = None
  merged: Any = None
  if books is None:
    # Not finished: rows and merges are there, the closing of the books not.
    tokens = [
      row['row_tokens'] for row in run.rows if row.get('row_tokens') is not None
    ]
    trained = sum(tokens) if tokens else None
    merged = sum(accounting.merged_token_params(run.tape).values())
  else:
    missing = parameters * accounting.unreported_tokens(run.tape, run.islands)
    books = books._replace(
      trained=books.trained + missing, lost=books.lost + missing
    )
    trained = accounting.per_parameter(books.trained, parameters)
    merged = books.merged

  def tokens_of(name: str) -> float | None:
    amount = None if books is None else getattr(books, name)
    return accounting.per_parameter(amount, parameters)

  return {
    'inner_steps_total': inner_steps(run),
    'steps_skipped': sum(row.get('steps_skipped', 0) for row in run.rows)
    if run.rows
    else None,
    'tokens_trained': trained,
    'tokens_merged': accounting.per_parameter(merged, parameters),
    'tokens_lost': tokens_of('lost'),
    'tokens_pending': tokens_of('pending'),
    'tokens_repeated': accounting.tokens_repeated(run.tape, run.islands),
    'tokens_overlap_discarded': tokens_of('overlap_discarded'),
  }


def _time(run: reader.RunFolder) -> dict[str, Any]:
  """Training time and what it was used for; None without metrics rows."""
  accumulator = goodput.Goodput()
  for line in run.tape:
    accumulator.on_tape(line)
  for island, rows in run.islands.items():
    for row in rows:
      accumulator.on_row(island, row)
  totals = accumulator.totals()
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
  tokens = _work(run)['tokens_trained']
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


def _count(run: reader.RunFolder, kind: str) -> dict[str, int]:
  """How many lines of this kind there are, by reason, sorted."""
  counts: dict[str, int] = {}
  for line in run.kind(kind):
    counts[line['reason']] = counts.get(line['reason'], 0) + 1
  return dict(sorted(counts.items()))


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
