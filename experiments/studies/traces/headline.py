"""Compares four methods on the G4dn trace, over about 100 periods and on two links.

  python -m experiments.studies.traces.headline --g4dn=PATH --workdir=DIR [ARM ...]

Each arm is tuned on the fast link, and then trained with three other seeds on both
links. The sweeps in DIR resume, and runs in results.jsonl are not repeated.
"""

import argparse
from collections.abc import Mapping, Sequence
import csv
import functools
import itertools
import json
import math
import pathlib

import diloco_jax
from experiments import results
from experiments.studies.methods.run import Values
from experiments.studies.traces import run

Trial = tuple[
  str, int, str, Values
]  # The arm, the seed, the link and the values.

SPEEDUP = 15.0  # A step stands for 15 seconds.
# In Mbit/s. The slow link takes four steps to carry the model in float32.
LINKS = {'fast': 0.0, 'slow': 0.333}
POOL = 'g4dn_long'  # Tells these runs from the shorter ones in results.jsonl.
# Each arm has two learning rates, and tries each at its default and one other value.
GRIDS: dict[str, dict[str, tuple[float, float]]] = {
  'parallel_elastic_muon': {'lr': (0.03, 0.015), 'adam_lr': (0.06, 0.03)},
  'decoupled_muloco': {'lr_scale': (1.0, 0.5), 'outer_lr': (1.06, 0.75)},
  'decoupled_diloco': {'lr': (0.01, 0.005), 'outer_lr': (0.7, 1.0)},
  'diloco': {'lr': (0.01, 0.005), 'outer_lr': (0.7692, 1.1)},
}
_SETTINGS = run.SETTINGS | {
  'islands': run.MEAN_SIZE['g4dn'],
  'steps': 4 * run.STEPS_MAX,
  'sync.token_budget': 4 * run.TOKEN_BUDGET,
  'chaos_speedup': SPEEDUP,
  'metrics.eval_every_steps': 96,
  'metrics.eval_tokens': run.SETTINGS['metrics.final_eval_tokens'],
}
_KEPT = (*run.KEPT, 'bytes_down', 'effective_h', 'resumes')


def _key(trial: Trial, text: str) -> results.Row:
  arm, seed, link, values = trial
  key = {'arm': arm, 'seed': seed, 'pool': POOL, 'link': link}
  return key | {'values': json.dumps(values, sort_keys=True), 'text': text}


def _stored(trial: Trial, text: str) -> results.Row | None:
  key = _key(trial, text).items()
  return next((x for x in results.read(run.HERE) if key <= x.items()), None)


def tuning(arm: str) -> list[Trial]:
  points = itertools.product(*GRIDS[arm].values())
  return [
    (arm, run.TUNING_SEED, 'fast', dict(zip(GRIDS[arm], x, strict=True)))
    for x in points
  ]


def rows(trials: Sequence[Trial], text: str) -> list[results.Row]:
  found = [row for x in trials if (row := _stored(x, text))]
  if len(found) < len(trials):
    raise LookupError(f'{trials[0][0]} is not stored; run the study first')
  return found


def reported(arm: str, link: str, text: str) -> list[Trial]:
  """Returns the trials of the other seeds, with the values that tuned best."""
  best = min(rows(tuning(arm), text), key=lambda x: x['eval_loss'])
  return [(arm, seed, link, json.loads(best['values'])) for seed in run.SEEDS]


def _arm(trial: Trial) -> tuple[str, Mapping[str, object]]:
  """Returns the name and the settings of a trial's arm in a sweep."""
  method, _, link, values = trial
  settings = {'method': method, 'launch.bandwidth_mbps': LINKS[link]}
  settings |= {f'method_args.{k}': x for k, x in values.items()}
  return f'{method} {link} {values}', settings


def train(
  trials: Sequence[Trial], trace: pathlib.Path, workdir: pathlib.Path, jobs: int
) -> None:
  """Trains the trials that are not stored, in one sweep for each seed."""
  config, text = diloco_jax.config.default_config(), results.text()
  config.update_from_flattened_dict(_SETTINGS | {'chaos': str(trace)})
  missing = [x for x in trials if not _stored(x, text)]
  for seed in sorted({x[1] for x in missing}):
    own = {_arm(x)[0]: x for x in missing if x[1] == seed}
    arms = dict(map(_arm, own.values()))
    folder = workdir / '_'.join(
      [*dict.fromkeys(x[0] for x in trials), str(seed)]
    )
    found = diloco_jax.sweep(
      config, folder, arms=arms, seeds=[seed], baseline=False, jobs=jobs
    )
    with (folder / 'curves.csv').open(encoding='utf-8') as file:
      points = [*csv.DictReader(file)]
    for result in found:
      if result['error']:
        raise RuntimeError(f'{result["arm"]} failed: {result["error"]}')
      row = {k: result[k] for k in _KEPT}
      loss = result['eval_loss']
      row['eval_loss'] = loss if loss and math.isfinite(loss) else None
      if seed != run.TUNING_SEED:
        row['curve'] = run.curve(x for x in points if x['arm'] == result['arm'])
      key = _key(own[result['arm']], text)
      results.keep(run.HERE, key | row, key=[*key])


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument(
    '--g4dn', required=True, type=functools.partial(run.checked_path, 'g4dn')
  )
  parser.add_argument('--workdir', required=True, type=pathlib.Path)
  parser.add_argument('--jobs', type=int, default=2)
  parser.add_argument('arms', nargs='*', default=GRIDS, help=', '.join(GRIDS))
  args = parser.parse_args()
  if unknown := [x for x in args.arms if x not in GRIDS]:
    parser.error(f'{unknown[0]} is not one of {", ".join(GRIDS)}')
  where = args.g4dn, args.workdir, args.jobs
  for arm in args.arms:
    train(tuning(arm), *where)
    train([x for k in LINKS for x in reported(arm, k, results.text())], *where)


if __name__ == '__main__':
  main()
