"""Does Muon close the gap between islands and data-parallel training?

  python experiments/muon/run.py

Each method gets the same number of short trials at seed 0. A trial changes the
best settings so far, and the best trial is then run at full length. The AdamW
baselines are read from experiments/language/results.jsonl.
"""

import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from experiments import results
from experiments import study

STEPS, TRIAL_STEPS = 1500, 600
ISLANDS, DATA_PARALLEL = 'four islands', 'data-parallel'
MUON = {
  'inner.optimizer': 'muon',
  'inner.muon_lr': 0.04,
  'inner.muon_momentum': 0.9,
  'sync.stop': 'steps',  # Islands stop at the baseline's token count.
}
FIRST = {
  ISLANDS: study.Arm(f'Muon, {ISLANDS}', MUON),
  DATA_PARALLEL: study.Arm(
    f'Muon, {DATA_PARALLEL}', {**MUON, 'preset': 'data_parallel'}
  ),
}
TO_ZERO = {
  'inner.schedule': 'wsd',
  'inner.decay_fraction': 0.5,
  'inner.min_lr_ratio': 0.0,
}
CHANGES = {
  ISLANDS: {
    'decay to zero': TO_ZERO,
    'Muon lr 0.02': {'inner.muon_lr': 0.02},
    'mean': {'sync.merge': 'mean'},
    'mean with outer 0.8 / 0.5': {
      'sync.merge': 'mean',
      'outer.lr': 0.8,
      'outer.momentum': 0.5,
    },
  },
  DATA_PARALLEL: {
    'decay to zero': TO_ZERO,
    'Muon lr 0.02': {'inner.muon_lr': 0.02},
    'Muon momentum 0.95': {'inner.muon_momentum': 0.95},
    'AdamW lr 0.024': {'inner.lr': 0.024},
  },
}


def search(
  method: str, rows: list[study.Row]
) -> tuple[list[study.Arm], study.Arm | None]:
  """Returns the trials known so far, and the best one once all have run."""

  def loss(arm: study.Arm) -> float | None:
    return study.losses(rows, arm.name, TRIAL_STEPS).get(0)

  arms = [FIRST[method]]
  for name, change in CHANGES[method].items():
    if loss(arms[-1]) is None:
      return arms, None
    best = min(arms, key=loss)
    arms.append(study.Arm(f'{best.name}, {name}', {**best.config, **change}))
  return arms, None if loss(arms[-1]) is None else min(arms, key=loss)


def runs(steps, seeds, rows):
  found = [search(method, rows) for method in FIRST]
  wanted = [study.Run(x, 0, TRIAL_STEPS) for arms, _ in found for x in arms]
  return wanted + [
    study.Run(best, seed, steps) for seed in seeds for _, best in found if best
  ]


def trials(method: str, rows: list[study.Row]) -> list[study.Arm]:
  return search(method, rows)[0]


def comparison(rows: list[study.Row]) -> str:
  """Returns the table of the full-length runs, with the AdamW baselines."""
  rows = rows + results.read(study.HERE / 'language')
  names = {('AdamW', method): f'dense, {method}' for method in FIRST}
  for method in FIRST:
    if best := search(method, rows)[1]:
      names['Muon', method] = best.name
  baselines = [names.get((x, DATA_PARALLEL), '') for x in ('AdamW', 'Muon')]
  body = []
  for (optimizer, method), name in names.items():
    found = [x for x in rows if (x['arm'], x['steps']) == (name, STEPS)]
    if found:
      tokens = max(x['tokens_trained'] for x in found)
      loss = study.spread([x['eval_loss'] for x in found])
      gaps = [study.against(rows, name, x, STEPS) for x in baselines]
      body.append((optimizer, method, len(found), f'{tokens:,}', loss, *gaps))
  return study.table(
    ('optimizer', 'method', 'seeds', 'tokens', 'held-out loss, nats per byte',
     'loss vs. AdamW, data-parallel', 'loss vs. Muon, data-parallel'),
    body,
  )  # fmt: skip


def tables(rows: list[study.Row]) -> str:
  tuning = study.arms_table(
    [x for x in rows if x['steps'] == TRIAL_STEPS],
    [x for method in FIRST for x in trials(method, rows)],
    FIRST[DATA_PARALLEL].name,
  )
  minutes = sum(x['took_s'] for x in rows) / 60
  return (
    f'{comparison(rows)}\n\nTuning runs:\n\n{tuning}\n\n'
    f'The {len(rows)} Muon runs took {minutes:.0f} minutes on one CPU core.'
  )


STUDY = study.Study(
  folder=pathlib.Path(__file__).parent,
  runs=runs,
  tables=tables,
  smoke=(FIRST[ISLANDS],),
  curves=lambda rows: {x: study.names(trials(x, rows))[''] for x in FIRST},
  steps=STEPS,
)


if __name__ == '__main__':
  study.main(STUDY, __doc__)
