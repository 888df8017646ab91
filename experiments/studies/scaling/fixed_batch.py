"""Measures what more islands buy when each island keeps its batch.

  python -m experiments.studies.scaling.fixed_batch

It runs what fixed_batch.jsonl lacks, prints the table and draws fixed_batch.png.
"""

import json
import pathlib

import jax
from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config.builtin import lm_1b
from diloco_jax.config.builtin import muloco_scaled
from experiments import one_program
from experiments import plots
from experiments.studies.scaling import islands as equal_tokens

HERE = pathlib.Path(__file__).parent
ROWS = HERE / 'fixed_batch.jsonl'
ISLANDS = (1, 4, 16, 64)
SETUP = {
  'steps': 2400,  # These are 100 periods of the default length.
  'model.width': 32,
  'data.sequence': 32,
  'data.batch': 2,
  'metrics.final_eval_tokens': 65_536,
}
ADAMW = {'inner.lr': 0.006}
DEFAULTS = ADAMW | {'sync.fragments': 12}
LARGE = lm_1b.get_config().outer
ARMS = {
  'The defaults': DEFAULTS,
  'The outer optimizer of lm_1b': (
    DEFAULTS | {'outer.lr': LARGE.lr, 'outer.momentum': LARGE.momentum}
  ),
  'muloco_scaled': {'sync.download': 'f32'},
  'Data parallelism, AdamW': ADAMW | {'preset': 'data_parallel'},
  'Data parallelism, Muon': equal_tokens.DATA_PARALLEL,
}


def make_config(arm: str, islands: int) -> ConfigDict:
  config = config_lib.default_config()
  if arm == 'muloco_scaled':
    config = muloco_scaled.get_config()
  config.update_from_flattened_dict(SETUP | ARMS[arm] | {'islands': islands})
  return config


def held_out_loss(arm: str, islands: int) -> float:
  """Returns the stored loss of a run, and trains it first if there is none."""
  lines = ROWS.read_text('utf-8').splitlines() if ROWS.exists() else []
  for row in map(json.loads, lines):
    if (row['arm'], row['islands']) == (arm, islands):
      return row['eval_loss']
  _, loss = one_program.train(config_lib.resolve(make_config(arm, islands)))
  jax.clear_caches()
  with ROWS.open('a', encoding='utf-8') as file:
    row = {'arm': arm, 'islands': islands, 'eval_loss': loss}
    print(json.dumps(row), file=file)
  return loss


def main() -> None:
  curves = {arm: {} for arm in ARMS}
  for islands in ISLANDS:
    for arm, curve in curves.items():
      curve[islands] = [held_out_loss(arm, islands)]
  for arm, curve in curves.items():
    losses = ' | '.join(f'{loss:.3f}' for (loss,) in curve.values())
    print(f'| {arm} | {losses} |')
  label = 'held-out loss, nats per byte'
  plots.draw(HERE / 'fixed_batch.png', curves, 'islands', label)


if __name__ == '__main__':
  main()
