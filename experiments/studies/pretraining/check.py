"""Compares the recipe with tuned data parallelism, on seeds that neither tuned on.

python -m experiments.studies.pretraining.check [SEED ...]
"""

import sys

from diloco_jax import config as config_lib
from diloco_jax.config import pretraining
from diloco_jax.config import schema
from experiments.studies.pretraining import trials
from experiments.studies.pretraining import tune
from experiments.studies.pretraining.trials import Settings
from experiments.studies.scaling import fixed_batch

SEEDS = (1, 2, 3)


def recipe(sizes: Settings) -> Settings:
  """Returns the sizes, and the values that the recipe's rules give them."""
  sizes = {'sync.period': 24, 'sync.fragments': 8} | sizes
  config = config_lib.default_config()
  config.update_from_flattened_dict(fixed_batch.SETUP | sizes)
  before = schema.flatten(config.to_dict())
  pretraining.apply_recipe(config)
  after = schema.flatten(config.to_dict())
  return sizes | {k: x for k, x in after.items() if x != before[k]}


def main(seeds: list[int]) -> None:
  baseline = tune.best('data_parallel')
  for seed in seeds:
    islands = trials.held_out_loss(
      'recipe', recipe({'islands': 16, 'seed': seed})
    )
    parallel = trials.held_out_loss('baseline', baseline | {'seed': seed})
    print(
      f'seed {seed}: held-out loss {islands:.4f} against {parallel:.4f},'
      f' a gap of {islands / parallel - 1:.2%}',
      flush=True,
    )


if __name__ == '__main__':
  main([int(x) for x in sys.argv[1:]] or list(SEEDS))
