"""Writes the directory of a run of any age, without training for that long.

  python -m experiments.benchmarks.aged_run DIR --steps=500000 --restarts=5000

A real run of a few steps supplies the model and one line of each kind. The
library's own writers then log the steps, merges, restarts, evaluations and
milestones of a long run, as `kill -9` would leave them. It loads, reports and
resumes. It has no `event` lines, TensorBoard files or island checkpoints, so it
does not replay, and its model is that of the short run.
"""

import argparse
import collections
import contextlib
import dataclasses
import pathlib
import random
import tempfile
import types

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import serialization
from diloco_jax.config.builtin import tiny
from diloco_jax.protocol import messages
from diloco_jax.roles import recorder
from diloco_jax.run_dir import SYNCER
from diloco_jax.run_dir import RunDir
from diloco_jax.run_dir import island_name
from diloco_jax.runs import assembly
from diloco_jax.runs.directory import checkpoints
from diloco_jax.runs.directory import prepare
from diloco_jax.sites.reported_metrics import ReportedMetrics
from diloco_jax.storage import parameters
from diloco_jax.syncer import snapshots
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import process_table
from diloco_jax.telemetry.analysis import live_reader
from diloco_jax.telemetry.event_log import tape
from diloco_jax.telemetry.event_log import tape_segments
from experiments import in_process

STEP_S = 5.2  # 500,000 steps take a month.
PERIOD = 8  # With as many fragments, each step has a merge.
# The decisions in a full segment of a real log, which is mostly events.
SEGMENT_BYTES = 300_000
SETTINGS = {
  'steps': 10_000_000,
  'sync.fragments': PERIOD,
  'sync.period': PERIOD,
  'sync.limits.lease_s': 4.0,
  'sync.limits.start_timeout_s': 1.0,
}


def configured(**settings: object) -> ConfigDict:
  config = tiny.get_config()
  config.update_from_flattened_dict(SETTINGS | settings)
  return config


def train_template(folder: pathlib.Path) -> None:
  """Trains the real run that aged ones are modeled on."""
  run = config_lib.resolve(configured(islands=1, steps=3 * PERIOD))
  in_process.run_in_threads(assembly.make_task(run), run, folder)


@dataclasses.dataclass
class _Incarnation:
  island: int
  number: int
  first_step: int
  process: jsonl.Row
  merged: int = 0  # Tokens times parameters.


class AgedRun:
  """A run directory that `advance` makes older. Every fourth island is remote."""

  def __init__(
    self,
    template: pathlib.Path,
    folder: pathlib.Path,
    islands: int,
    keep_every: int = 5000,
  ) -> None:
    self.paths = RunDir(folder)
    self.step = 0
    self._keep_every = keep_every
    self._random = random.Random(0)
    prepared = prepare.prepare(
      config_lib.resolve(configured(islands=islands)), folder
    )
    prepared.lock.release()
    self._run = prepared.run
    shapes = assembly.param_shapes(prepared.task, self._run.seed)
    self._planned = assembly.layout(self._run, shapes)
    self._sizes = self._planned.settings.sizes
    self.step_tokens = self._run.data.batch * self._run.data.sequence
    real = RunDir(template)
    planned = assembly.layout(serialization.load(template), shapes)
    stored = checkpoints.open_existing(
      planned, template, SYNCER, prepare.run_id(template)
    )
    newest = next(stored.usable(snapshots.verified))
    self._model = newest._replace(pieces=tuple(newest.pieces))
    self._lines = {x['kind']: x for x in tape.iterate_tape(real.syncer_tape)}
    self._rows = {
      who: max((x for _, x in jsonl.read_lines(path)), key=len)
      for who, path in real.metrics_files().items()
    }
    self._merges = [0] * PERIOD
    self._islands: list[_Incarnation] = []
    self._processes: list[jsonl.Row] = []
    self._past: collections.deque[jsonl.Row] = collections.deque()

  @property
  def _now(self) -> float:
    return round(self.step * STEP_S, 3)

  def _log(self, kind: str, **fields: object) -> None:
    line = self._lines.get(kind, {}) | fields
    own = {k: x for k, x in line.items() if k not in ('t_s', 'kind')}
    self._tape.append(kind, own, self._now)

  def advance(self, steps: int, restarts: int = 0) -> None:
    """Logs at least a period of steps, and ends with a snapshot."""
    count = self._run.islands
    end = self.step + steps
    crashes = set(self._random.sample(range(self.step + 1, end - 1), restarts))
    root = self.paths.root
    sealing = tape_segments.Sealing(SEGMENT_BYTES, 0)
    if self.step:
      own = recorder.syncer_sealing_of(
        self._run, self.paths.syncer_tape, self._planned.settings
      )
      sealing = sealing._replace(on_seal=own.on_seal)
    self._tape = tape.TapeWriter(self.paths.syncer_tape, sealing)
    self._remote = {k: ReportedMetrics(root, k) for k in range(3, count, 4)}
    local = [island_name(k) for k in range(count) if k not in self._remote]
    self._metrics = {
      x: recorder.open_metrics(root, x) for x in ('syncer', 'evaluator', *local)
    }
    with contextlib.ExitStack() as stack:
      for x in (self._tape, *self._remote.values(), *self._metrics.values()):
        stack.callback(x.close)
      if not self.step:
        self._start()
      while self.step < end:
        self.step += 1
        self._train()
        self._merge(is_saved=end - self.step < PERIOD)
        self._observe()
        if self.step in crashes:
          self._restart(self._random.choice(self._islands))
    self._save()

  def cache_recovery(self) -> None:
    """Writes the cache that a running syncer keeps. Version 0.5.0 has another."""
    recorder.syncer_sealing_of(
      self._run, self.paths.syncer_tape, self._planned.settings
    )

  def cache(self) -> None:
    """Writes all caches that a run keeps up to date."""
    self.cache_recovery()
    view = live_reader.RunView(self.paths.root)
    view.catch_up()
    view.save()

  def _start(self) -> None:
    settings = self._planned.settings
    count = settings.islands
    self._log(
      'run_started',
      config_hash=settings.config_hash,
      islands=count,
      lanes=settings.lanes,
      steps=settings.steps,
    )
    self._log('seeded')
    self._islands = [self._admit(k, 1) for k in range(count)]
    self._log('data_divided', owners=list(range(count)))

  def _admit(self, island: int, number: int) -> _Incarnation:
    entry = messages.PEER_STATE if self.step else messages.FRESH
    who = {'island': island, 'incarnation': number, 'entry': entry}
    self._log(
      'admitted',
      **who,
      nonce=self._random.randbytes(16).hex(),
      first_step=self.step,
      begin=self.step * self._run.data.batch,
      spent_step=self.step or -1,
      lane=island if self.step else -1,
    )
    self._log('joined', **who)
    process = {
      'role': 'island',
      'index': island,
      'incarnation': number,
      'pid': 0,
      'started_s': self._now,
      'ended_s': None,
      'exit': None,
    }
    new = _Incarnation(island, number, self.step, process)
    if island in self._remote:
      self._report(new, None)
    else:
      self._processes.append(process)
    return new

  def _restart(self, old: _Incarnation) -> None:
    who = {'island': old.island, 'incarnation': old.number}
    steps = self.step - old.first_step
    tokens = self.step * self.step_tokens
    trained = steps * self.step_tokens * sum(self._sizes)
    old.process |= {'ended_s': self._now - 0.5, 'exit': 'SIGKILL'}
    self._log('lapsed', **who, silent_s=0.5)
    self._log(
      'ended',
      **who,
      step=self.step,
      tokens=tokens,
      trained=trained,
      lost=0,
      lost_steps=0,
      first_step=old.first_step,
      carried=0,
    )
    self._past.append(
      dict(
        who,
        steps=steps,
        tokens=tokens,
        trained_token_params=trained,
        merged_token_params=old.merged,
        pending_token_params=trained - old.merged,
        alive=False,
      )
    )
    if len(self._past) > self._run.sync.limits.past_max:
      self._log('island_total', **self._past.popleft())
    self._islands[old.island] = self._admit(old.island, old.number + 1)

  def _loss(self) -> float:
    return 2 + 8 * self.step**-0.3 + 0.05 * self._random.random()

  def _progress(self, own: _Incarnation, loss: float | None) -> jsonl.Row:
    return {
      'incarnation': own.number,
      'step': self.step,
      'tokens': self.step * self.step_tokens,
      'loss': loss,
      'state': messages.TRAINING,
      'step_time_s': round(STEP_S - 0.05 * self._random.random(), 7),
    }

  def _report(self, own: _Incarnation, loss: float | None) -> None:
    report = types.SimpleNamespace(**self._progress(own, loss))
    self._remote[own.island].add(self._now, report)

  def _train(self) -> None:
    row = self._rows['island_0'] | {
      't_s': self._now,
      'steps': 1,
      'row_tokens': self.step_tokens,
    }
    for own in self._islands:
      if own.island in self._remote:
        self._report(own, self._loss())
      else:
        self._metrics[island_name(own.island)].row(
          **row | self._progress(own, self._loss())
        )

  def _merge(self, is_saved: bool) -> None:
    slot = self.step - 1
    p = slot % PERIOD
    count = len(self._islands)
    inputs = []
    for x in self._islands:
      steps = min(PERIOD, self.step - x.first_step)
      tokens = steps * self.step_tokens
      x.merged += tokens * self._sizes[p]
      inputs.append(
        (
          x.island,
          x.number,
          slot - x.first_step,
          steps,
          tokens,
          tokens**2 / steps,
          self.step,
        )
      )
    which = {'round': (1, slot), 'fragment': p, 'slot': slot}
    self._log('round_opened', **which, members=list(range(count)))
    which |= {'global_step': self.step}
    self._log(
      'round_closed',
      **which,
      members=count,
      contributed=count,
      live=count,
      participating=count,
      reason='all_in',
      left_out=(),
    )
    digest = (
      self._model.held[p][1] if is_saved else self._random.randbytes(16).hex()
    )
    self._merges[p] += 1
    self._log(
      'merge',
      **which,
      version=(1, self._merges[p]),
      parent=(1, self._merges[p] - 1),
      digest=digest,
      digest_f32=digest,
      steps_done=float(self.step),
      drain=False,
      inputs=inputs,
      steps=[(k, self.step) for k in range(count)],
    )
    if self.step % PERIOD == 0:
      self._log(
        'snapshot',
        number=self.step // PERIOD,
        versions=[(1, x) for x in self._merges],
      )

  def _observe(self) -> None:
    count = len(self._islands)
    traffic = 4 * self.step * count * sum(self._sizes) // PERIOD
    row = self._rows['syncer'] | {
      'global_step': self.step,
      'merges': self.step,
      'live': count,
      'participating': count,
      'members': list(range(count)),
      'tokens': self.step * count * self.step_tokens,
      'ending': 0,
      **dict.fromkeys(
        ('bytes_up', 'bytes_down', 'bulk_up', 'bulk_down'), traffic
      ),
    }
    for second in range(int(self._now - STEP_S), int(self._now)):
      self._metrics['syncer'].row(**row | {'t_s': second + 1.0})
    if self.step % 20 == 0:
      new = {
        't_s': self._now,
        'global_step': self.step,
        'eval_loss': self._loss(),
        'final': False,
        'sample': '',
      }
      self._metrics['evaluator'].row(**self._rows['evaluator'] | new)
    if self.step % self._keep_every == 0:
      values = {
        k: x for piece in self._model.pieces for k, x in piece.theta.items()
      }
      parameters.save(self.paths.milestone(self.step, 0), values)

  def _save(self) -> None:
    root = self.paths.root
    held = tuple(
      (messages.Version(1, merges), digest)
      for merges, (_, digest) in zip(
        self._merges, self._model.held, strict=True
      )
    )
    folder = checkpoints.open_snapshots(
      self._planned, root, prepare.run_id(root)
    )
    if not snapshots.save(folder, held, self._model.pieces):
      raise OSError(f'no snapshot could be written to {root}')
    self.paths.processes.write_text(process_table.as_text(self._processes))


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('folder', type=pathlib.Path)
  parser.add_argument('--islands', type=int, default=16)
  parser.add_argument('--steps', type=int, default=5000)
  parser.add_argument('--restarts', type=int, default=50)
  args = parser.parse_args()
  if args.folder.exists():
    parser.error(f'{args.folder} exists')
  if args.steps < max(PERIOD, args.restarts + 2):
    parser.error(
      f'--steps must be at least {PERIOD}, and 2 more than --restarts'
    )
  with tempfile.TemporaryDirectory() as template:
    train_template(pathlib.Path(template))
    run = AgedRun(pathlib.Path(template), args.folder.absolute(), args.islands)
  run.advance(args.steps, args.restarts)
  run.cache()


if __name__ == '__main__':
  main()
