"""Do four islands match data-parallel training when all are tuned equally?

  python experiments/studies/parity/run.py

Every method has at least four trials at seed 0, at full length. A trial
changes the best settings so far, and the best trial is then run with three
other seeds.
"""

from collections.abc import Mapping, Sequence
import pathlib
import statistics
import sys
from typing import NamedTuple

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[3]))

from experiments import study

Settings = Mapping[str, object]
STEPS, TUNING_SEED = 1500, 0
_SHORT = {
  'inner.lr': 'lr',
  'inner.muon_lr': 'Muon lr',
  'inner.min_lr_ratio': 'final lr ratio',
  'sync.merge': 'merge',
  'sync.error_decay': 'error decay',
  'outer.lr': 'outer lr',
  'outer.momentum': 'momentum',
  'inner.weight_decay': 'weight decay',
}


class Method(NamedTuple):
  """The settings that define a method, and the changes that it tries."""

  name: str
  fixed: Settings
  trials: Sequence[Settings]
  batches: int = 1  # The global batch size, in multiples of 32.


def rates(inner: float, outer: float, momentum: float) -> Settings:
  return {'inner.lr': inner, 'outer.lr': outer, 'outer.momentum': momentum}


def plain(inner: float, outer: float, momentum: float) -> Settings:
  return {'sync.merge': 'mean', **rates(inner, outer, momentum)}


TO_ZERO = {'inner.min_lr_ratio': 0.0}
WHOLE = {'preset': 'data_parallel', 'sync.period': None, 'sync.fragments': None}
ISOTROPIC = {'sync.merge': 'isotropic'}
MUON = {'inner.optimizer': 'muon', 'inner.muon_momentum': 0.9}
ONE = {'islands': 1, 'data.batch': 32}
# A quarter of the period keeps the number of merges.
LARGE = {'data.batch': 32, 'sync.period': 6, 'sync.fragments': 6}

ADAMW = Method(
  'Data parallelism, AdamW',
  WHOLE,
  [*({'inner.lr': x} for x in (0.012, 0.006, 0.0085, 0.017)), TO_ZERO],
)
DILOCO = Method(
  'Decoupled DiLoCo, four islands',
  {},
  [
    {'sync.merge': 'rda', **rates(0.012, 1.0, 0.0)},
    plain(0.012, 1.5, 0.0),
    plain(0.012, 0.8, 0.5),
    plain(0.006, 0.8, 0.7),
    TO_ZERO,
  ],
)
ISOTROPIC_MERGE = Method(
  'Isotropic merge, four islands',
  ISOTROPIC,
  [
    rates(0.012, 1.4, 0.5),
    rates(0.012, 1.0, 0.7),
    rates(0.012, 2.0, 0.3),
    rates(0.012, 0.7, 0.8),
    TO_ZERO,
  ],
)
TOPK_MESSAGES = Method(
  'Top-k messages, four islands',
  {
    'sync.upload': 'topk',
    'sync.download': 'topk',
    'sync.topk': 240,
    'sync.error_feedback': True,
    'sync.merge': 'mean',
  },
  [
    {'inner.lr': 0.012, 'outer.lr': 1.4, 'sync.error_decay': 0.95},
    {'sync.error_decay': 0.8},
    {'inner.lr': 0.012, 'outer.lr': 1.0},
    {'inner.lr': 0.012, 'outer.lr': 2.0},
    TO_ZERO,
  ],
)
# Four-bit messages pay for half the period.
MUON_ISLANDS = {
  **MUON,
  **TO_ZERO,
  'sync.upload': 'int4',
  'sync.download': 'int4',
  'sync.period': 12,
}


def muon(
  matrices: float, inner: float, outer: float, momentum: float, decay: float
) -> Settings:
  return {
    'inner.muon_lr': matrices,
    **rates(inner, outer, momentum),
    'inner.weight_decay': decay,
  }


MUON_INT4 = Method(
  'Muon, four islands',
  MUON_ISLANDS | {'sync.merge': 'mean'},
  [
    muon(0.028, 0.024, 0.8, 0.6, 0.1),
    muon(0.014, 0.012, 0.9, 0.8, 0.05),
    muon(0.028, 0.024, 0.9, 0.4, 0.1),
    muon(0.02, 0.024, 0.8, 0.6, 0.15),
    muon(0.036, 0.03, 0.8, 0.6, 0.05),
  ],
)
ISOTROPIC_MUON = Method(
  'Muon with the isotropic merge, four islands',
  MUON_ISLANDS | ISOTROPIC,
  [
    muon(0.02, 0.024, 1.0, 0.7, 0.025),
    muon(0.028, 0.024, 0.8, 0.6, 0.1),
    muon(0.02, 0.024, 1.2, 0.5, 0.1),
    muon(0.028, 0.024, 1.4, 0.6, 0.05),
    muon(0.04, 0.024, 1.0, 0.6, 0.05),
  ],
)
LARGE_ADAMW = Method(
  'Data parallelism, AdamW, batch 128',
  LARGE | WHOLE,
  [*({'inner.lr': x} for x in (0.012, 0.017, 0.024)), TO_ZERO],
  batches=4,
)
WHOLE_MUON = Method(
  'Data parallelism, Muon',
  WHOLE | MUON,
  [
    *({'inner.muon_lr': x} for x in (0.04, 0.02, 0.028)),
    {'inner.lr': 0.024},
    TO_ZERO,
    *({'inner.weight_decay': x} for x in (0.05, 0.15, 0.025)),
  ],
)
METHODS = (
  ADAMW,
  ISOTROPIC_MERGE,
  DILOCO,
  TOPK_MESSAGES,
  WHOLE_MUON,
  MUON_INT4,
  ISOTROPIC_MUON,
  Method(
    'Isotropic merge, one island',
    ISOTROPIC | ONE,
    [
      rates(0.012, 1.0, 0.5),
      rates(0.012, 0.7, 0.7),
      rates(0.012, 1.4, 0.3),
      rates(0.012, 0.5, 0.8),
      TO_ZERO,
    ],
  ),
  LARGE_ADAMW,
  Method(
    'Isotropic merge, four islands, batch 128',
    LARGE | ISOTROPIC,
    [
      rates(0.012, 1.4, 0.5),
      rates(0.012, 1.0, 0.7),
      rates(0.024, 1.0, 0.5),
      TO_ZERO,
    ],
    batches=4,
  ),
)


def arm(method: Method, tuned: Settings) -> study.Arm:
  named = ', '.join(f'{_SHORT[k]} {x}' for k, x in tuned.items())
  return study.Arm(f'{method.name}: {named}', {**method.fixed, **tuned})


def search(
  method: Method, steps: int, rows: list[study.Row]
) -> tuple[list[study.Arm], study.Arm | None]:
  """Returns the trials known so far, and the best one once all have run."""
  tried: list[study.Arm] = []
  best: Settings = {}
  lowest = float('inf')
  for change in method.trials:
    settings = {**best, **change}
    tried.append(arm(method, settings))
    found = study.losses(rows, tried[-1].name, steps // method.batches)
    if TUNING_SEED not in found:
      return tried, None
    if found[TUNING_SEED] < lowest:
      best, lowest = settings, found[TUNING_SEED]
  return tried, arm(method, best)


def runs(
  steps: int, seeds: Sequence[int], rows: list[study.Row]
) -> list[study.Run]:
  wanted = []
  for method in METHODS:
    tried, best = search(method, steps, rows)
    length = steps // method.batches
    wanted += [study.Run(x, TUNING_SEED, length) for x in tried]
    wanted += [study.Run(best, x + 1, length) for x in seeds if best]
  return wanted


def _chosen(rows: list[study.Row]) -> dict[str, list[study.Row]]:
  """Returns each method's runs with fresh seeds, in the order of the seeds."""
  found = {}
  for method in METHODS:
    _, best = search(method, STEPS, rows)
    key = best and best.name, STEPS // method.batches
    own = [x for x in rows if (x['arm'], x['steps']) == key and x['seed']]
    if own:
      found[method.name] = sorted(own, key=lambda x: x['seed'])
  return found


def tables(rows: list[study.Row]) -> str:
  chosen = _chosen(rows)

  def gap(name: str, other: Method) -> str:
    theirs = {x['seed']: x['eval_loss'] for x in chosen.get(other.name, ())}
    gaps = [
      100 * (x['eval_loss'] / theirs[x['seed']] - 1)
      for x in chosen[name]
      if x['seed'] in theirs and name != other.name
    ]
    return study.spread(gaps, '+.1f', '%') if gaps else ''

  def megabytes(method: Method) -> str:
    sent = [
      (x['bytes_up'] + x['bytes_down']) / 1e6 for x in chosen[method.name]
    ]
    return '' if 'preset' in method.fixed else f'{statistics.mean(sent):.1f}'

  results = study.table(
    ('method', 'seeds', 'held-out loss, nats per byte',
     'loss vs. AdamW data parallelism', 'the same, both at batch 128',
     'loss vs. Muon data parallelism',
     'loss vs. Decoupled DiLoCo', 'MB sent'),
    (
      (x.name, len(own), study.spread([y['eval_loss'] for y in own]),
       gap(x.name, ADAMW), gap(x.name, LARGE_ADAMW) if x.batches > 1 else '',
       gap(x.name, WHOLE_MUON) if x in (MUON_INT4, ISOTROPIC_MUON) else '',
       gap(x.name, DILOCO) if x is TOPK_MESSAGES else '', megabytes(x))
      for x in METHODS
      if (own := chosen.get(x.name))
    ),
  )  # fmt: skip
  trials = study.table(
    ('trial', 'held-out loss'),
    (
      (f'**{x.name}**' if best and x.name == best.name else x.name, f'{loss:.4f}')
      for method in METHODS
      for tried, best in [search(method, STEPS, rows)]
      for x in tried
      for seed, loss in study.losses(rows, x.name, STEPS // method.batches).items()
      if seed == TUNING_SEED
    ),
  )  # fmt: skip
  return f'{results}\n\nTuning runs at seed 0, with the chosen ones in bold:\n\n{trials}'


def curves(rows: list[study.Row]) -> dict[str, dict[str, list[float]]]:
  chosen = _chosen(rows).items()
  return {'': {name: [x['eval_loss'] for x in own] for name, own in chosen}}


STUDY = study.Study(
  folder=pathlib.Path(__file__).parent,
  runs=runs,
  tables=tables,
  smoke=(arm(ISOTROPIC_MERGE, ISOTROPIC_MERGE.trials[0]),),
  curves=curves,
  steps=STEPS,
)


if __name__ == '__main__':
  study.main(STUDY, __doc__)
