"""Reads a whole run or a whole event log at once, as only tests need to."""

import dataclasses
import heapq
import json
import pathlib

from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry.analysis import accounting
from diloco_jax.telemetry.analysis import overview
from diloco_jax.telemetry.analysis import reader
from diloco_jax.telemetry.analysis import summary
from diloco_jax.telemetry.analysis.history import History
from diloco_jax.telemetry.display import report
from diloco_jax.telemetry.event_log import shards
from diloco_jax.telemetry.event_log import tape as tape_lib


class WholeRun:
  """Every line of a run's logs, read without the cache of its history."""

  def __init__(self, workdir):
    self.workdir = pathlib.Path(workdir)
    paths = RunDir(self.workdir)
    config = json.loads(paths.config.read_bytes())['config']
    count = config.get('sync', {}).get('shards') or 1
    parts = [paths, *map(paths.shard, range(1, count))]
    self.tapes = [_lines(x.syncer_tape, _decisions) for x in parts]
    self.tape = self.tapes[0]
    if count > 1:
      self.tape = _combined(self.tapes, shards.read_digest(self.workdir))
    self.shard_rows = [_lines(x.syncer_metrics) for x in parts]
    self.islands = {k: _lines(x) for k, x in paths.island_metrics().items()}
    self.rows = [x for k in sorted(self.islands) for x in self.islands[k]]
    self.evaluator = _lines(paths.evaluator_metrics)
    self.sites = _lines(paths.site_metrics)

  def kind(self, *kinds):
    return [x for x in self.tape if x['kind'] in kinds]

  def folded(self):
    """Returns the overview of the run, with a history made from all its lines."""
    history = History(len(self.tapes))
    tapes = (
      [x | {'shard': k} for x in tape] if k else tape
      for k, tape in enumerate(self.tapes)
    )
    for line in heapq.merge(*tapes, key=lambda x: x['t_s']):
      history.on_tape(line)
    for island, rows in self.islands.items():
      for row in rows:
        history.on_row(island, row)
    for shard, rows in enumerate(self.shard_rows):
      for row in rows:
        history.on_syncer(shard, row)
    for row in (*self.evaluator, *self.sites):
      history.on_evaluation(row)
    cached = overview.load(self.workdir, saves=False)
    return dataclasses.replace(cached, history=history)


def _combined(tapes, digest):
  """Returns the event log that one syncer would have written for all shards."""
  told = (
    [
      shards.in_whole(x, k, len(tapes))
      for x in tape
      if x['kind'] in shards.OF_FRAGMENTS
      or (not k and x['kind'] != 'island_total')
    ]
    for k, tape in enumerate(tapes)
  )
  lines = list(heapq.merge(*told, key=lambda x: x['t_s']))
  each = [_sizes(x) for x in tapes]
  sizes = (
    [x for row in zip(*each, strict=True) for x in row] if all(each) else []
  )
  for place, line in enumerate(lines):
    if line['kind'] == 'run_started' and sizes:
      lines[place] = {
        **line,
        'sizes': sizes,
        'fragments': len(sizes),
        'stride': line['period'] // len(sizes),
      }
    elif line['kind'] == 'finished':
      merges = sum(x['kind'] == 'merge' for x in lines)
      lines[place] = {**line, 'merges': merges, 'params_digest': digest}
  totals = _totals(tapes)
  return lines + totals if _accounts(tapes[0]).is_closed else totals + lines


def _sizes(tape):
  begun = [x['sizes'] for x in tape if x['kind'] == 'run_started']
  return begun[-1] if begun else []


def _totals(tapes):
  totals = {}
  for tape in tapes:
    for key, line in _accounts(tape).totals.items():
      if key not in totals:
        totals[key] = dict(line)
        continue
      for name, value in line.items():
        if name.endswith('_token_params') or name == 'lost_steps':
          totals[key][name] += value
  return [totals[key] for key in sorted(totals)]


def _accounts(tape):
  accounts = accounting.Accounts()
  for line in tape:
    accounts.on_tape(line)
  return accounts


def _decisions(path):
  return tape_lib.iterate_tape(path, events=False)


def _lines(path, read=reader.iterate_rows):
  return list(read(path)) if path.exists() else []


def summarize(workdir, status=None, strict=True):
  run = overview.load(workdir, strict)
  if strict:
    summary.check_accounting(run)
  return summary.summary_of(run, status)


def write_report(workdir):
  path = RunDir(workdir).report
  path.write_text(report.render(overview.load(workdir, strict=False)), 'utf-8')
  return path


def effective_h(tape, each=False, slow=()):
  periods = accounting.Periods()
  periods.each = each
  for line in tape:
    periods.on_tape(line)
  return periods.median(slow)


def token_params(tape):
  """Returns the books of a finished run, or None before the log has them."""
  accounts = _accounts(tape)
  return (
    accounting.token_params(accounts.totals) if accounts.is_closed else None
  )


def unreported_tokens(tape, islands):
  parameters = sum(_sizes(tape))
  tokens = {
    k: sum(x.get('row_tokens') or 0 for x in rows)
    for k, rows in islands.items()
  }
  totals = _accounts(tape).totals
  return (
    accounting.unreported_token_params(totals, tokens, parameters) // parameters
  )


def accounting_problems(tape):
  return tuple(_accounts(tape).problems())
