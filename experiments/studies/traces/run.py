"""Trains the recipe and the asynchronous methods on public traces of spot machines.

  python -m experiments.studies.traces.run --g4dn=PATH --p3=PATH [PART ...]

README.md says where the traces come from. Each run is saved when it ends, and those
in results.jsonl are not repeated.
"""

import argparse
from collections.abc import Iterable, Mapping
import csv
import functools
import hashlib
import json
import math
import pathlib
import statistics
import tempfile
import time

from ml_collections import ConfigDict

import diloco_jax
from diloco_jax import methods
from diloco_jax.chaos import trace
from diloco_jax.config import pretraining
from experiments import results
from experiments.methods import training
from experiments.studies.methods import run as ranking
from experiments.studies.methods.run import Values

HERE = pathlib.Path(__file__).parent
SHA256 = {
  'g4dn': '6a21d2003cfa16acfb65fb87b5521dd995c72f49a37900979eea177e853592eb',
  'p3': '0b7828fcd4637799590578287415d4d4bbb5e3cfef5fbaf23ca8e5b3ef6bdd68',
}
MEAN_SIZE = {'g4dn': 13, 'p3': 24}  # Of the whole trace, rounded.
SPEEDUP = 60.0  # A step stands for a minute.
TRIALS, TUNING_SEED, SEEDS = 6, 0, (1, 2, 3)
RECIPE, RECIPE_STEPS = 'recipe', 7800  # Of all islands together.
TOKEN_BUDGET = 440_000
STEPS_MAX = 800  # The token budget ends each run before that.
STARTS: dict[str, Values] = {
  'diloco': {'outer_momentum': 0.6, 'lr': 0.01, 'outer_lr': 1.0},
  'parallel_elastic': {'lr': 0.02, 'b1': 0.8, 'b2': 0.99},
  'default_preset': {'outer_momentum': 0.6, 'lr': 0.01, 'outer_lr': 1.0},
  'decoupled_diloco': {'outer_momentum': 0.6, 'lr': 0.01, 'outer_lr': 0.7},
  'delayed_nesterov': {'outer_lr': 0.7, 'lr': 0.01, 'outer_momentum': 0.3},
  'fedasync': {'mixing': 0.8, 'lr': 0.01, 'power': 0.5},
  'fedbuff': {'outer_lr': 1.0, 'lr': 0.01},
  'cgad': {'decay': 0.1, 'lr': 0.01, 'outer_lr': 0.02},
  'fednova': {'lr': 0.5, 'outer_lr': 1.5},
  'fedstale': {'outer_lr': 1.5, 'beta': 0.25, 'lr': 0.01},
}
SETTINGS = training.TASK | {
  'sync.period': 24,
  'sync.reconnect_s': 0.1,  # A preemption is noticed within a step.
  'checkpoint.every_s': 0.0,  # A machine is lost with its disk.
  'metrics.eval_every_steps': 24,
  'metrics.eval_tokens': 4096,
  'metrics.final_eval_tokens': 32_768,
  'metrics.tensorboard': False,
  'metrics.tape_replay_mb': 0.0,
}
KEPT = ('status', 'wall_s', 'tokens_trained', 'tokens_merged', 'bytes_up')


def default_preset(setup: methods.Setup, **values: float) -> methods.Method:
  """The protocol of our default preset, with the optimizers of DiLoCo."""
  return methods.baselines.diloco(setup, **values)._replace(
    preset='decoupled_diloco', settings={'sync.fragments': 8}
  )


def _config(arm: str, values: Values) -> ConfigDict:
  config = diloco_jax.config.default_config()
  config.update_from_flattened_dict(SETTINGS)
  if arm == RECIPE:
    config.update_from_flattened_dict(values | {'sync.fragments': 8})
    config.metrics.eval_tokens = config.metrics.final_eval_tokens
    config.metrics.eval_every_steps = 48
    pretraining.apply_recipe(config)
  else:
    config.islands, config.steps = MEAN_SIZE['g4dn'], STEPS_MAX
    config.sync.token_budget, config.method_args = TOKEN_BUDGET, values
  return config


def curve(points: Iterable[Mapping[str, str]]) -> list[tuple[int, float]]:
  """Returns the seconds and the held-out loss of some rows of `curves.csv`."""
  return [
    (round(float(x['time_s'])), round(float(x['eval_loss']), 3)) for x in points
  ]


def _train(config: ConfigDict, arm: str, seed: int) -> results.Row:
  began_s = time.process_time()
  method = {RECIPE: None, 'default_preset': default_preset}.get(arm, arm)
  with tempfile.TemporaryDirectory() as folder:
    (found,) = diloco_jax.sweep(
      config, folder, seeds=[seed], baseline=False, method=method
    )
    with pathlib.Path(folder, 'curves.csv').open(encoding='utf-8') as file:
      points = [*csv.DictReader(file)]
  loss = found['eval_loss']
  row = {k: found[k] for k in KEPT}
  row['eval_loss'] = loss if loss and math.isfinite(loss) else None
  if seed != TUNING_SEED:
    row['curve'] = curve(points)
  if config.chaos and (end := row['wall_s']):
    stays = trace.load(config.chaos, SPEEDUP)
    machine_s = sum(max(0, min(x.end, end) - x.begin) for x in stays)
    row['mean_size'] = round(machine_s / end, 2)
    row['preemptions'] = sum(x.end < end for x in stays)
  return row | {'cpu_s': round(time.process_time() - began_s)}


class Study:
  """Returns stored runs, and first trains those that are missing.

  Args:
    paths: The file of each trace. Without any, nothing is trained.
    text: The hash of the corpus whose results count.
  """

  def __init__(self, paths: Mapping[str, pathlib.Path], text: str) -> None:
    self._paths = paths
    self._text = text

  def trial(
    self, arm: str, seed: int, values: Values, pool: str
  ) -> results.Row:
    key = {'arm': arm, 'seed': seed, 'pool': pool, 'link': 'fast'}
    key |= {'values': json.dumps(values, sort_keys=True), 'text': self._text}
    for row in results.read(HERE):
      if key.items() <= row.items():
        return row
    if not self._paths:
      raise LookupError(f'{key} is not stored; run the study first')
    config = _config(arm, values)
    if pool != 'steady':
      config.chaos, config.chaos_speedup = str(self._paths[pool]), SPEEDUP
    results.keep(HERE, key | _train(config, arm, seed), key=[*key])
    return self.trial(arm, seed, values, pool)

  def recipe(self, pool: str) -> list[list[results.Row]]:
    """Returns the runs on a trace, on its mean pool, and on a third of that.

    The small pool trains for as long as the mean one, and so on fewer tokens.
    """

    def runs(pool: str, islands: int, steps: int) -> list[results.Row]:
      values: Values = {'islands': islands, 'steps': steps}
      return [self.trial(RECIPE, seed, values, pool) for seed in SEEDS]

    traced = runs(pool, MEAN_SIZE[pool], RECIPE_STEPS // MEAN_SIZE[pool])
    size = round(statistics.mean(x['mean_size'] for x in traced))
    steps = round(RECIPE_STEPS / size)
    return [
      traced,
      *(runs('steady', x, steps) for x in (size, round(size / 3))),
    ]

  def _tuning_loss(self, arm: str, values: Values) -> float:
    return float(self.trial(arm, TUNING_SEED, values, 'g4dn')['eval_loss'])

  def tuned(self, arm: str) -> Values:
    return ranking.search(
      lambda x: self._tuning_loss(arm, x), STARTS[arm], TRIALS
    )

  def reported(self, arm: str) -> list[results.Row]:
    values = self.tuned(arm)
    return [self.trial(arm, seed, values, 'g4dn') for seed in SEEDS]


def checked_path(pool: str, text: str) -> pathlib.Path:
  """Parses a flag that names the file of a trace."""
  path = pathlib.Path(text).absolute()
  data = path.read_bytes() if path.is_file() else b''
  if hashlib.sha256(data).hexdigest() != SHA256[pool]:
    raise argparse.ArgumentTypeError(
      f'expected a file with the SHA-256 {SHA256[pool]}'
    )
  return path


def main() -> None:
  parts = [*SHA256, *STARTS]
  parser = argparse.ArgumentParser(description=__doc__)
  for pool in SHA256:
    parser.add_argument(
      f'--{pool}', required=True, type=functools.partial(checked_path, pool)
    )
  parser.add_argument('parts', nargs='*', default=parts, help=', '.join(parts))
  args = parser.parse_args()
  if unknown := [x for x in args.parts if x not in parts]:
    parser.error(f'{unknown[0]} is not one of {", ".join(parts)}')
  study = Study({x: getattr(args, x) for x in SHA256}, results.text())
  for part in args.parts:
    if part in SHA256:
      study.recipe(part)
    else:
      study.reported(part)


if __name__ == '__main__':
  main()
