"""Checks the recipe's rules with seeds and sizes that it was not tuned on.

  python -m experiments.studies.pretraining.check [CHECK ...]

Trials that are already in results.jsonl are not repeated.
"""

import dataclasses
import sys
from typing import cast

import numpy as np

from diloco_jax import config as config_lib
from diloco_jax.chaos import plan
from diloco_jax.config import pretraining
from diloco_jax.config import schema
from diloco_jax.runs import assembly
from experiments import in_process
from experiments.studies.pretraining import trials
from experiments.studies.pretraining import tune
from experiments.studies.pretraining.trials import Settings
from experiments.studies.scaling import fixed_batch

SEEDS = (1, 2, 3)
SIXTEEN: Settings = {'islands': 16, 'seed': 1}
# A step takes one second.
FAULTS = (
  *(plan.Fault(250 * k, plan.CRASH_ISLAND, k, 60) for k in range(1, 9)),
  plan.Fault(600, plan.PARTITION, 0, 120),
  plan.Fault(1100, plan.CRASH_SYNCER, plan.SYNCER, 30),
)


def recipe(sizes: Settings) -> Settings:
  """Returns the sizes, and the values that the recipe's rules give them."""
  sizes = {'sync.period': 24, 'sync.fragments': 8} | sizes
  config = config_lib.default_config()
  config.update_from_flattened_dict(fixed_batch.SETUP | sizes)
  before = schema.flatten(config.to_dict())
  pretraining.apply_recipe(config)
  after = schema.flatten(config.to_dict())
  return sizes | {k: x for k, x in after.items() if x != before[k]}


def _loss(sizes: Settings) -> float:
  return trials.held_out_loss('recipe', recipe(sizes))


def _compare(name: str, loss: float, reference: float) -> None:
  change = loss / reference - 1
  text = f'held-out loss {loss:.4f} against {reference:.4f} ({change:+.2%})'
  print(f'{name}: {text}', flush=True)


def _vary_learning_rates(name: str, sizes: Settings) -> None:
  settings = recipe(sizes)
  for factor in 0.5, 2:
    rates = {
      k: factor * cast(float, settings[k])
      for k in ('inner.lr', 'inner.muon_lr')
    }
    loss = trials.held_out_loss('other_rates', settings | rates)
    _compare(f'{name}, learning rates times {factor}', loss, _loss(sizes))


def _train_with_faults(run: config_lib.RunConfig) -> float:
  result = in_process.run_in_virtual_time(
    assembly.make_task(run),
    run,
    world_of=lambda x: dataclasses.replace(x, faults=FAULTS),
  )
  print({k: result.summary.get(k) for k in ('status', 'goodput', 'spikes')})
  return float(result.summary['eval_loss'])


def seeds() -> None:
  """Compares 16 islands with tuned Muon data parallelism."""
  baseline = tune.best('data_parallel')
  pairs = []
  for seed in SEEDS:
    parallel = trials.held_out_loss('baseline', baseline | {'seed': seed})
    pairs.append((_loss(SIXTEEN | {'seed': seed}), parallel))
    _compare(f'seed {seed}', *pairs[-1])
  _compare('mean', *np.mean(pairs, axis=0))


def islands() -> None:
  _compare('64 islands', _loss(SIXTEEN | {'islands': 64}), _loss(SIXTEEN))
  _vary_learning_rates('4 islands', SIXTEEN | {'islands': 4})


def period() -> None:
  _vary_learning_rates('period 48', SIXTEEN | {'sync.period': 48})


def width() -> None:
  sizes = SIXTEEN | {'islands': 4, 'model.width': 128}
  _vary_learning_rates('width 128', sizes)


def faults() -> None:
  """Compares real islands in virtual time with the transformation."""
  settings = recipe(SIXTEEN) | {'launch.runtime': 'virtual'}
  loss = trials.held_out_loss('faults', settings, _train_with_faults)
  _compare('faults', loss, _loss(SIXTEEN))


def muon_bf16() -> None:
  """Compares Muon data parallelism with and without `inner.muon_bf16`."""
  baseline = tune.best('data_parallel')
  pairs = [
    [
      trials.held_out_loss(arm, baseline | change | {'seed': seed})
      for arm, change in (
        ('muon_bf16', {'inner.muon_bf16': True}),
        ('baseline', {}),
      )
    ]
    for seed in SEEDS
  ]
  for seed, pair in zip(SEEDS, pairs, strict=True):
    _compare(f'seed {seed}', *pair)
  _compare('mean', *np.mean(pairs, axis=0))


CHECKS = {
  x.__name__: x for x in (seeds, islands, period, width, faults, muon_bf16)
}

if __name__ == '__main__':
  for name in sys.argv[1:] or CHECKS:
    CHECKS[name]()
