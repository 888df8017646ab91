"""Measures the held-out loss that replacements and syncer crashes cost.

  python -m experiments.studies.recovery.run

It runs what results.jsonl lacks, in virtual time, and prints the table.
"""

import dataclasses
import pathlib
import statistics
import tempfile

import jax

from diloco_jax import config as config_lib
from diloco_jax.chaos import plan
from diloco_jax.runs import assembly
from experiments import in_process
from experiments import results
from experiments.configs import study

HERE = pathlib.Path(__file__).parent
SEEDS = (1, 2, 3)
HEADROOM = 1.17  # Of a link over its steady traffic, as 117 Mbit/s for lm_1b.
SETUP = {
  'steps': 600,
  'model.width': 32,
  'data.sequence': 32,
  'data.batch': 4,
  'sync.period': 12,
  'sync.fragments': 6,
  'sync.stop': 'rounds',  # Every arm trains for the same time.
  'sync.upload': 'int4',
  'sync.download': 'int4',
  'metrics.final_eval_tokens': 65_536,
}
MUON = {'inner.optimizer': 'muon', 'inner.muon_lr': 0.028}
WAITS = {'sync.limits.donation_s': 1e6}
NO_WARM_UP = {'inner.rewarm': 1}
# A snapshot is taken every six periods, as in the simulation of lm_1b.
MOMENTUM = {
  'outer.lr': 0.7,
  'outer.momentum': 0.9,
  'inner.lr': 0.004,
  'checkpoint.every_s': 72.0,
}
# These times are counted from the start of training.
REPLACEMENTS = tuple(
  plan.Fault(at, plan.CRASH_ISLAND, island, lasts=15.0, how='empty')
  for island, at in ((1, 60.0), (2, 200.0))
)
CRASHES = tuple(
  plan.Fault(at, plan.CRASH_SYNCER, plan.SYNCER, lasts=1.0)
  for at in (135.0, 270.0, 405.0)
)
ARMS = {
  'Outer momentum, no crash': (MOMENTUM, ()),
  'Three crashes reset it': (
    MOMENTUM | {'sync.limits.momentum_merges_max': 0},
    CRASHES,
  ),
  'Three crashes restore it': (
    MOMENTUM | {'sync.limits.momentum_merges_max': 64},
    CRASHES,
  ),
  'AdamW, no fault': ({}, ()),
  'AdamW, fresh state': ({}, REPLACEMENTS),
  'AdamW, fresh state without a warm-up': (NO_WARM_UP, REPLACEMENTS),
  "AdamW, waiting for a peer's state": (WAITS, REPLACEMENTS),
  'Muon, fresh state': (MUON, REPLACEMENTS),
  'Muon, fresh state without a warm-up': (MUON | NO_WARM_UP, REPLACEMENTS),
  "Muon, waiting for a peer's state": (MUON | WAITS, REPLACEMENTS),
}


def train(arm: str, seed: int) -> results.Row:
  settings, faults = ARMS[arm]
  config = study.get_config()
  config.update_from_flattened_dict(SETUP | settings | {'seed': seed})
  run = config_lib.resolve(config)

  def world_of(calm):
    if run.outer.momentum:  # Fast links isolate the effect of the momentum.
      return dataclasses.replace(calm, faults=faults)
    size = sum(calm.settings.sizes)
    rate = HEADROOM * size * calm.network.download_ratio / run.sync.period
    network = dataclasses.replace(calm.network, bandwidth=rate, queued=True)
    later = tuple(x._replace(at=x.at + size / rate) for x in faults)
    return dataclasses.replace(calm, network=network, faults=later)

  summary = in_process.run_in_virtual_time(
    assembly.make_task(run), run, world_of=world_of
  ).summary
  keys = 'steps', 'eval_loss', 'inner_steps_total', 'timely_share', 'train_s'
  return {'arm': arm, 'seed': seed, **{key: summary[key] for key in keys}}


def main() -> None:
  done = {(x['arm'], x['seed']) for x in results.read(HERE)}
  with tempfile.TemporaryDirectory() as cache:
    jax.config.update('jax_compilation_cache_dir', cache)
    jax.config.update('jax_persistent_cache_min_compile_time_secs', 0)
    for seed in SEEDS:
      for arm in ARMS:
        if (arm, seed) not in done:
          results.keep(HERE, train(arm, seed))
  for arm in ARMS:
    rows = [x for x in results.read(HERE) if x['arm'] == arm]
    losses = [x['eval_loss'] for x in rows]
    steps = statistics.fmean(x['inner_steps_total'] for x in rows)
    each = ', '.join(f'{x:.3f}' for x in losses)
    print(f'| {arm} | {statistics.fmean(losses):.3f} | {each} | {steps:,.0f} |')


if __name__ == '__main__':
  main()
