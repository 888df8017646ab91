r"""Every method of the family against data-parallel training, at equal tokens.

Question: what does each method cost in held-out loss with 2, 4 and 8 islands,
when all of them are tuned with the same effort?

  python experiments/parity/methods/run.py
  python experiments/parity/methods/run.py --steps=1500
  python experiments/parity/methods/run.py --steps=5000

In virtual time, on equal islands. With one seed and four islands each method
tries three outer settings, then two more inner rates with the best of them;
data-parallel training, which has no outer settings, tries five inner rates.
The best goes on with all seeds, numbers of islands and lengths. A few other
settings are tried again in the longest runs, with one seed; they choose nothing.
"""

from collections.abc import Sequence
import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[3]))

from experiments import study

ISLANDS = (2, 4, 8)
TUNED_AT, TUNED_STEPS = 4, 600
DATA_PARALLEL = 'data_parallel'
RATES = (1.2e-2, 6e-3, 2.4e-2)
# Stock first; then without momentum, and with half of it. Delayed Nesterov
# divides the rate by the number of contributions it collects, which is that of
# the islands, and the preset discounts those that are stale.
OUTER = {
  'diloco': ((0.7, 0.9), (1.0, 0.0), (0.7, 0.5)),
  'streaming_diloco': ((0.4, 0.9), (1.0, 0.0), (0.7, 0.5)),
  'async_diloco': ((0.7, 0.9), (2.0, 0.0), (0.3, 0.9)),
  'decoupled_diloco': ((1.0, 0.0), (0.7, 0.9), (0.7, 0.5)),
}
METHODS = (DATA_PARALLEL, *OUTER)
# Does the best after 600 steps stay the best?
LONG_STEPS = 5000
TRIED_LONG = (
  *((DATA_PARALLEL, rate, None) for rate in RATES[1:]),
  ('diloco', RATES[0], (1.0, 0.0)),
  ('decoupled_diloco', RATES[0], (0.7, 0.5)),
)
Outer = tuple[float, float] | None


def arm(
  method: str, rate: float, outer: Outer, islands: int = TUNED_AT
) -> study.Arm:
  config = {
    'preset': method,
    'islands': islands,
    'inner.lr': rate,
    'sync.period': 24,
    'sync.fragments': None,
    'outer.momentum': None,
  }
  name = f'{method}, {islands} islands, lr {rate:g}'
  if method == DATA_PARALLEL:
    config['sync.period'] = None
  if outer is not None:
    config |= {'outer.lr': outer[0], 'outer.momentum': outer[1]}
    name += f', outer {outer[0]:g} / {outer[1]:g}'
  return study.Arm(name, config, with_islands=method != DATA_PARALLEL)


def _best(
  rows: list[study.Row],
  method: str,
  tried: Sequence[tuple[float, Outer]],
) -> tuple[float, Outer] | None:
  """The setting with the lowest loss; None: not all are done."""
  found = {}
  for setting in tried:
    loss = study.losses(rows, arm(method, *setting).name, TUNED_STEPS)
    if 0 not in loss:
      return None
    found[setting] = loss[0]
  return min(found, key=found.__getitem__)


def settings(
  rows: list[study.Row], method: str
) -> tuple[list[tuple[float, Outer]], tuple[float, Outer] | None]:
  """What is to be tried, and the best of it once all is done."""
  if method == DATA_PARALLEL:
    tried = [(rate, None) for rate in (3e-3, *RATES, 4.8e-2)]
    return tried, _best(rows, method, tried)
  tried = [(RATES[0], outer) for outer in OUTER[method]]
  first = _best(rows, method, tried)
  if first is None:
    return tried, None
  tried += [(rate, first[1]) for rate in RATES[1:]]
  return tried, _best(rows, method, tried)


def _chosen(rows: list[study.Row]) -> dict[str, tuple[float, Outer] | None]:
  return {x: settings(rows, x)[1] for x in METHODS}


def runs(
  steps: int, seeds: Sequence[int], rows: list[study.Row]
) -> list[study.Run]:
  wanted = []
  for method in METHODS:
    tried, best = settings(rows, method)
    wanted += [study.Run(arm(method, *x), 0, TUNED_STEPS) for x in tried]
    if best is not None:
      counts = ISLANDS if steps == TUNED_STEPS else (TUNED_AT,)
      wanted += [
        study.Run(arm(method, *best, islands), seed, steps)
        for islands in counts
        for seed in seeds
      ]
  if steps == LONG_STEPS:
    wanted += [study.Run(arm(*x), 0, steps) for x in TRIED_LONG]
  return wanted


def curves(rows: list[study.Row]) -> dict[str, dict[int, str]]:
  return {
    method: {
      islands: arm(method, *setting, islands).name for islands in ISLANDS
    }
    for method, setting in _chosen(rows).items()
    if setting is not None
  }


def tables(rows: list[study.Row]) -> str:
  lengths = sorted({row['steps'] for row in rows})
  best = _chosen(rows)
  tuning = study.arms_table(
    [
      x
      for x in rows
      if x['seed'] == 0 and x['steps'] in (TUNED_STEPS, LONG_STEPS)
    ],
    [arm(x, *setting) for x in METHODS for setting in settings(rows, x)[0]],
    arm(DATA_PARALLEL, *(best[DATA_PARALLEL] or (RATES[0], None))).name,
  )
  body = []
  for steps in lengths:
    for islands in ISLANDS:
      for method, setting in best.items():
        if setting is None or best[DATA_PARALLEL] is None:
          continue
        name = arm(method, *setting, islands).name
        found = [x for x in rows if (x['arm'], x['steps']) == (name, steps)]
        if not found:
          continue
        whole = arm(DATA_PARALLEL, *best[DATA_PARALLEL], islands).name
        own = [x['islands_loss'] for x in found if 'islands_loss' in x]
        body.append(
          (
            steps,
            islands,
            name.replace(f'{islands} islands, ', ''),
            len(found),
            study.spread([x['eval_loss'] for x in found]),
            study.spread(own) if own else '',
            study.against(rows, name, whole, steps),
          )
        )
  table = study.table(
    ('steps', 'islands', 'method', 'seeds', 'held-out loss, global model',
     'held-out loss, mean of islands', 'loss vs. data-parallel'),
    body,
  )  # fmt: skip
  return '\n\n'.join((table, 'Tuning runs (one seed):', tuning))


STUDY = study.Study(
  folder=pathlib.Path(__file__).parent,
  runs=runs,
  tables=tables,
  smoke=(arm('streaming_diloco', RATES[0], (1.0, 0.0)),),
  curves=curves,
  xlabel='islands',
)


if __name__ == '__main__':
  study.main(STUDY, __doc__)
