r"""Asynchronous Local-SGD against synchronous DiLoCo and quorums.

Question: what does it cost that every island syncs alone, with Delayed
Nesterov and dynamic local updates, and do a quorum and grace win it back?

  python experiments/async/run.py

Four islands whose speeds differ by up to a factor of two.
"""

import math
import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from experiments import study

UNEQUAL = {'speeds': (1.0, 0.8, 0.65, 0.5), 'step_cv': 0.1}


def arm(name: str, preset: str, **outer: object) -> study.Arm:
  left = ('sync.fragments', 'sync.period', 'outer.momentum')
  config = {'preset': preset} | dict.fromkeys(left)
  config |= {f'outer.{k}': v for k, v in outer.items()}
  return study.Arm(name, config, compute=UNEQUAL)


ARMS = [
  arm('diloco', 'diloco'),
  arm('diloco, 1 / 0', 'diloco', lr=1.0, momentum=0.0),
  arm('async, delayed Nesterov', 'async_diloco'),
  arm('async, delayed Nesterov, lr 0.3', 'async_diloco', lr=0.3),
  arm('async, Nesterov 0.07', 'async_diloco', rule='nesterov', lr=0.07),
  arm('async, SGD 0.5', 'async_diloco', rule='sgd', lr=0.5, momentum=0.0),
  arm('async, HeLoCo', 'async_diloco', rule='heloco'),
  arm('decoupled', 'decoupled_diloco', momentum=0.0),
]


def tables(rows: list[study.Row]) -> str:
  """Also in perplexity, which is what others report."""
  synchronous = {
    (x['seed'], x['steps']): x['eval_loss']
    for x in rows
    if x['arm'] == 'diloco'
  }
  column = 'per-byte perplexity relative to diloco'
  compared = []
  for row in rows:
    other = synchronous.get((row['seed'], row['steps']), math.nan)
    compared.append(row | {column: math.exp(row['eval_loss'] - other)})
  return study.arms_table(
    compared, ARMS, 'diloco',
    column, 'effective_h', 'virtual_s', 'inner_steps_total',
  )  # fmt: skip


STUDY = study.Study(
  folder=pathlib.Path(__file__).parent,
  runs=study.narrowing(ARMS, ('diloco', ARMS[2].name, 'decoupled')),
  tables=tables,
  smoke=(ARMS[2],),
  curves=lambda rows: study.names(ARMS),
)


if __name__ == '__main__':
  study.main(STUDY, __doc__)
