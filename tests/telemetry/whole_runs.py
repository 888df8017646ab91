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
      self.tape = shards.combined(self.tapes, shards.read_digest(self.workdir))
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
  periods = accounting.Periods(each)
  for line in tape:
    periods.on_tape(line)
  return periods.median(slow)


def unreported_tokens(tape, islands):
  parameters = max(1, sum(accounting.sizes_of(tape)))
  return accounting.unreported_token_params(tape, islands) // parameters


def accounting_problems(tape):
  return tuple(accounting.Accounts(tape).problems())
