"""Measures `muloco_scaled` against Muon data parallelism in virtual time.

  python -m experiments.studies.scaling.islands

It runs what islands.jsonl lacks, prints the table and draws islands.png.
"""

import collections
import json
import pathlib
import statistics

import jax
from ml_collections import ConfigDict

import diloco_jax
from diloco_jax.config.builtin import muloco_scaled
from experiments import plots
from experiments import results
from experiments.configs import study

HERE = pathlib.Path(__file__).parent
ROWS = HERE / 'islands.jsonl'
GLOBAL_BATCH, BASELINE = 32, 0  # The baseline is listed as zero islands.
SEEDS = {BASELINE: (1, 2, 3), 16: (1, 2, 3), 4: (1, 2, 3), 32: (1,), 1: (1,)}
# These are the best settings that tune.py has found for data parallelism.
DATA_PARALLEL = {
  'preset': 'data_parallel',
  'inner.optimizer': 'muon',
  'inner.muon_momentum': 0.9,
  'inner.muon_lr': 0.028,
  'inner.lr': 0.024,
  'inner.min_lr_ratio': 0.0,
  'inner.schedule': 'wsd',
  'inner.decay_fraction': 0.8,
}


def make_config(islands: int, seed: int) -> ConfigDict:
  setup = study.get_config()
  if islands == BASELINE:
    config = setup
    config.update_from_flattened_dict(DATA_PARALLEL)
  else:
    config = muloco_scaled.get_config()
    config.islands, config.data.batch = islands, GLOBAL_BATCH // islands
    config.data.sequence = setup.data.sequence
    config.metrics.final_eval_tokens = setup.metrics.final_eval_tokens
  config.seed, config.steps = seed, 1500
  return config


def measured(islands: int, seed: int) -> results.Row:
  """Returns the stored row of a run, and trains it first if there is none."""
  lines = ROWS.read_text('utf-8').splitlines() if ROWS.exists() else []
  for row in map(json.loads, lines):
    if (row['islands'], row['seed']) == (islands, seed):
      return row
  config = make_config(islands, seed)
  summary = diloco_jax.run(diloco_jax.make_task, config, 'virtual').summary
  jax.clear_caches()
  keys = 'eval_loss', 'tokens_trained', 'bytes_up', 'bytes_down'
  row = {'islands': islands, 'seed': seed, **{k: summary[k] for k in keys}}
  row |= {'text': results.text(), 'commit': results.commit()}
  with ROWS.open('a', encoding='utf-8') as file:
    print(json.dumps(row), file=file)
  return row


def main() -> None:
  losses, gaps = collections.defaultdict(list), collections.defaultdict(list)
  for islands, seeds in SEEDS.items():
    for seed in seeds:
      loss = measured(islands, seed)['eval_loss']
      losses[islands].append(loss)
      gaps[islands].append(
        100 * (loss / measured(BASELINE, seed)['eval_loss'] - 1)
      )
  for islands, found in sorted(gaps.items()):
    print(
      f'| {islands or "Data parallelism"} | {len(found)}'
      f' | {statistics.fmean(losses[islands]):.4f}'
      f' | {statistics.fmean(losses[BASELINE][: len(found)]):.4f}'
      f' | {statistics.fmean(found):+.1f}% ({min(found):+.1f} to {max(found):+.1f}) |'
    )
  del gaps[BASELINE]
  curves = {'muloco_scaled': dict(sorted(gaps.items()))}
  label = 'gap in held-out loss, %'
  plots.draw(HERE / 'islands.png', curves, 'islands', label)


if __name__ == '__main__':
  main()
