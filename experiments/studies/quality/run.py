"""Prints the table of model quality, and exits with 1 if a situation fails.

  python -m experiments.studies.quality.run --seeds=1,2,3

Tune a rule with --tuning, which uses other texts than the published table.
"""

import argparse
import dataclasses
import json
import pathlib
import re
import sys
import tempfile
from unittest import mock

import jax
import numpy as np

from diloco_jax import config as config_lib
from diloco_jax.chaos import plan
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import settling
from diloco_jax.runtimes.virtual.engine.array_backend import ArrayIsland
from experiments import in_process
from experiments import results
from experiments.studies.quality import situations as s
from experiments.studies.quality import texts

SETUP = {
  'model.width': 32,
  'model.depth': 1,
  'data.sequence': texts.ROW,
  'data.batch': 8,
  'data.epochs': 1.0,
  'sync.fragments': 2,
  'inner.lr': 3e-3,
  'inner.warmup_steps': 4,
  'launch.step_floor_ms': 1000 * s.STEP_S,
  # Fewer heartbeats and ticks make the simulation faster.
  'sync.limits.report_every_s': s.STEP_S,
  'sync.limits.tick_s': 4.0,
  'checkpoint.every_s': 0.0,
  'metrics.tensorboard': False,
}
NOISE = 3e-2  # The deviation that a faulty island adds in a step.


def noise(island: int | None):
  """Returns a context in which an island's later steps are noisy."""
  step = ArrayIsland.step
  rng = np.random.default_rng(0)

  def noisy_step(self, number):
    result = step(self, number)
    own = self.trainer
    if own._start.island == island and own.progress.fraction > 0.5:
      self.params = jax.tree.map(
        lambda x: x + NOISE * rng.standard_normal(x.shape, np.float32),
        self.params,
      )
    return result

  return mock.patch.object(ArrayIsland, 'step', noisy_step)


def resolved(settings: dict[str, object]) -> config_lib.RunConfig:
  config = config_lib.default_config()
  config.update_from_flattened_dict(SETUP | settings)
  return settling.settled(config_lib.resolve(config), None)


class Study:
  """Trains each distinct run once."""

  def __init__(self, folder: pathlib.Path, kinds: tuple[str, ...]):
    self._folder = folder
    self._kinds = kinds
    self._runs = {}
    tests = [texts.write(folder, (x, 0, texts.HELD_OUT)) for x in kinds]
    self._held_out = [
      np.fromfile(x, np.uint8)[:-1].reshape(-1, texts.ROW) for x in tests
    ]
    path = texts.write(folder, (kinds[0], texts.HELD_OUT, 3200))
    self._data = {'islands': 1, 'data.path': path, 'data.eval_path': tests[0]}
    run = resolved(self._data | {'data.epochs': 2.0})
    task = assembly.make_task(run)
    self._loss = jax.jit(
      lambda x, rows: task.loss(x, {}, {'tokens': rows}, None, False)[0]
    )
    self._random = assembly.initial_params(run, task)
    self._checkpoint = in_process.run_in_virtual_time(
      task, run, evaluate=False
    ).params

  def _losses(self, params) -> list[float]:
    """Returns the held-out loss on each kind of text."""
    return [float(self._loss(params, np.int32(x))) for x in self._held_out]

  def _train(self, case: s.Situation, seed: int, pooled: bool = False):
    """Returns the losses of a run, and the islands that it has named."""
    key = repr((case._replace(criterion=''), seed, pooled))
    if key in self._runs:
      return self._runs[key]
    parts = []
    for kind, rows in case.sites:
      ends = (end for name, _, end in parts if name == self._kinds[kind])
      begin = max(ends, default=texts.HELD_OUT)
      parts.append((self._kinds[kind], begin, begin + rows))
    own = [f'launch.speed={x}' for x in case.speeds]
    if len(parts) > 1:
      own = [f'data.path={texts.write(self._folder, x)}' for x in parts]
    settings = self._data | {
      'seed': seed,
      'sync.period': case.period,
      **case.settings,
    }
    settings['data.path'] = texts.write(self._folder, *parts)
    if pooled:  # It takes about as many steps as the largest site.
      sizes = [rows for _, rows in case.sites]
      settings['data.batch'] = 8 * (
        len(case.speeds) or round(sum(sizes) / max(sizes))
      )
    elif own:
      settings['islands'] = len(own)
      settings['launch.unequal'] = ','.join(
        f'{k}.{x}' for k, x in enumerate(own)
      )
    run = resolved(settings)
    faults = (case.fault,) if case.fault else ()
    with noise(case.noisy):
      result = in_process.run_in_virtual_time(
        assembly.make_task(run),
        run,
        world_of=lambda calm: dataclasses.replace(calm, faults=faults),
        evaluate=False,
        params=self._checkpoint if case.pretrained else None,
      )
    named = {
      x['island']
      for x in result.tape
      if x['kind'] in ('island_warning', 'quarantined')
    }
    if case.noisy is None:  # A healthy run has no loss spike either.
      named |= {
        k for x in result.summary.get('spikes', ()) for k in x['islands']
      }
    self._runs[key] = self._losses(result.params), sorted(named)
    return self._runs[key]

  def row(self, case: s.Situation, seed: int) -> results.Row:
    """Returns the losses of a situation and of the runs to compare it with."""
    calm = case._replace(fault=None, noisy=None)
    # Without outer momentum, the period changes nothing for a single island.
    single = calm._replace(period=8, speeds=(1,) * len(case.speeds))
    alone = single._replace(sites=case.sites[:1], speeds=())
    if case.speeds:  # One island reads its share in the same number of steps.
      ((kind, rows),) = case.sites
      alone = alone._replace(sites=((kind, rows // len(case.speeds)),))
    losses, named = self._train(case, seed)
    arms = {
      'start': self._losses(
        self._checkpoint if case.pretrained else self._random
      ),
      'loss': losses,
      'control': self._train(calm, seed)[0],
      'pooled': self._train(single, seed, pooled=True)[0],
      'alone': self._train(alone, seed)[0],
    }
    kinds = sorted({kind for kind, _ in case.sites})
    row = {name: [round(x[k], 4) for k in kinds] for name, x in arms.items()}
    return row | {'seed': seed, 'named': named}


def mean(rows: list[results.Row], arm: str) -> np.ndarray:
  return np.mean([x[arm] for x in rows], axis=0)


def verdict(case: s.Situation, rows: list[results.Row]) -> tuple[str, bool]:
  """Returns a situation's result over all seeds, and whether it passes."""
  faulty = [] if case.noisy is None else [case.noisy]
  if any(x['named'] != faulty for x in rows):
    return f'The warnings name {[x["named"] for x in rows]}', False
  if case.criterion == s.NAMED:
    return 'Only that site is named', True
  loss = mean(rows, 'loss')
  if case.criterion == s.NO_HARM:
    (change,) = loss / mean(rows, 'alone') - 1
    return f'{change:+.1%} against the large site alone', change <= 0.03
  start = mean(rows, 'start')
  is_pooled = case.criterion == s.NEAR_POOLED
  gains = start - loss
  others = start - mean(rows, 'pooled' if is_pooled else 'control')
  # A share of an increase has no meaning. The site must then not become worse.
  text = ', '.join(
    f'{x / y:.0%}' if y > 0 else 'n/a'
    for x, y in zip(gains, others, strict=True)
  )
  wanted = np.maximum(0, others) * ((0.85, 0.85, 0.65) if is_pooled else 0.8)
  if is_pooled:
    return f'{text} of the pooled reduction', all(gains >= wanted)
  text += ' of the reduction without the fault'
  passes = gains >= wanted
  if not all(passes) and case.fault.kind == plan.CRASH_ISLAND:
    changes = loss / mean(rows, 'control') - 1
    text += f'; the loss is at most {changes.max():.1%} higher'
    passes |= changes <= 0.01
  return text, all(passes)


def main() -> int:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--seeds', type=results.seeds, default=[1])
  parser.add_argument('--tuning', action='store_true')
  parser.add_argument('--only', default='', help='A pattern of situations.')
  parser.add_argument('--out', type=pathlib.Path, help='Receives the rows.')
  args = parser.parse_args()
  lines = []
  failures = 0
  with tempfile.TemporaryDirectory() as folder:
    jax.config.update('jax_compilation_cache_dir', f'{folder}/compiled')
    jax.config.update('jax_persistent_cache_min_compile_time_secs', 0)
    study = Study(
      pathlib.Path(folder), texts.TUNING if args.tuning else texts.TABLE
    )
    for name, case in s.SITUATIONS.items():
      if not re.search(args.only, name):
        continue
      rows = [study.row(case, seed) for seed in args.seeds]
      text, passes = verdict(case, rows)
      failures += not passes
      losses = [
        ', '.join(f'{x:.3f}' for x in mean(rows, arm))
        for arm in ('loss', 'pooled', 'alone')
      ]
      cells = name, *losses, text, 'Pass' if passes else '**Fail**'
      print(f'| {" | ".join(cells)} |', flush=True)
      lines += [json.dumps({'situation': name} | x) + '\n' for x in rows]
  if args.out:
    args.out.write_text(''.join(lines), 'utf-8')
  return int(failures > 0)


if __name__ == '__main__':
  sys.exit(main())
