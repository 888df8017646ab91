r"""Unequal islands: what waiting for the slow ones costs.

Question: does the model give the published goodput of four islands and four
that are 18 % slower, steps noisy by 10 %?

  python experiments/studies/fleet/heterogeneous/run.py [--out=FILE]

Nothing is fitted. Nothing is interrupted either: the loss is waiting alone.
"""

import dataclasses
import pathlib
import sys

import numpy as np

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[4]))

from diloco_jax.planner.fleet import model
from diloco_jax.planner.fleet import plots
from diloco_jax.planner.fleet import settings
from experiments import study
from experiments.studies.fleet import studies

FLEET = settings.Fleet(
  chip_mtbi_s=1e18, speeds=(1.0,) * 4 + (1 / 1.18,) * 4, step_cv=0.1
)
PAPER = settings.PAPERS[settings.DECOUPLED]
# One fragment at each step, as in the paper; islands wait for its merge.
ALL = dataclasses.replace(PAPER, name=settings.STREAMING, quorum=0)
# Arm -> method, published goodput in percent (arXiv 2604.21428).
ARMS = {
  'quorum of all': (ALL, 84),
  'quorum of one, with a grace window or without': (PAPER, 100),
  'quorum of all, at every 24th step': (
    dataclasses.replace(ALL, fragments=1), None,
  ),
}  # fmt: skip
ARMS['one data-parallel job'] = (settings.PAPERS[settings.ELASTIC], None)
SEEDS = (0, 1, 2)


def rows() -> list[studies.Row]:
  found = []
  for name, (method, published) in ARMS.items():
    for seed in SEEDS:
      outcome = model.simulate(
        FLEET, settings.Job(), method, horizon_s=86400, seed=seed
      )
      found.append(
        {
          'arm': name, 'seed': seed, 'goodput': round(outcome.goodput, 4),
          'published': '' if published is None else published / 100,
        }
      )  # fmt: skip
  return found


def tables(found: list[studies.Row]) -> str:
  body = []
  for name, (_, published) in ARMS.items():
    got = [100 * row['goodput'] for row in found if row['arm'] == name]
    by = f'{100 * (np.mean(got) / published - 1):+.1f}%' if published else ''
    body.append((name, study.spread(got, '.1f'), published or '–', by))
  return study.table(
    ('arm', 'goodput, %', 'published, %', 'relative error'), body
  )


def draw(path: pathlib.Path, found: list[studies.Row]) -> None:
  """A bar for each arm; crosses are published."""
  with plots.picture(path, 2.2) as axes:
    for name, (_, published) in ARMS.items():
      got = [100 * row['goodput'] for row in found if row['arm'] == name]
      axes.barh(name, np.mean(got), color='C0')
      if published:
        axes.plot(published, name, 'x', color='C1')
    axes.invert_yaxis()
    axes.set(xlabel='goodput, %; crosses: published', xlim=(0, 105))


STUDY = studies.Study(pathlib.Path(__file__).parent, rows, tables, draw)

if __name__ == '__main__':
  studies.main(STUDY, __doc__)
