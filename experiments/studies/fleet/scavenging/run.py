r"""Extra capacity for a part of a run: wall-clock time of two methods.

Question: does the model give the published times?

  python experiments/studies/fleet/scavenging/run.py [--out=FILE]

When the extra chips are there is not published. Half of the work with them is
assumed. What a change costs a data-parallel job is fitted, on the smallest
extra alone.
"""

from collections.abc import Sequence
import pathlib
import sys

import numpy as np

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[4]))

from diloco_jax.planner.fleet import plots
from diloco_jax.planner.fleet import scavenging
from diloco_jax.planner.fleet import settings
from experiments import study
from experiments.studies.fleet import studies

SHARES = (0.0, 0.25, 0.5, 1.0, 3.0)
FITTED = 0.25  # the share on whose cell the cost of a change is fitted
SEEDS = (0, 1, 2)
HOURS = 1000.0  # of work; some capacity comes and goes every hour
# Time ÷ that without extra, arXiv 2604.21428.
PUBLISHED = {
  settings.ELASTIC: (1.00, 1.07, 1.09, 1.02, 0.80),
  settings.DECOUPLED: (1.00, 0.90, 0.83, 0.75, 0.62),
}


def fitted_move_all_h() -> float:
  """Hours. Solves, for the share x and the published time t,
  t = 1/2 + (1 + c x / (1 + x)) / (2 (1 + x)) for the cost c.
  """
  wanted = PUBLISHED[settings.ELASTIC][SHARES.index(FITTED)]
  speed = 1 + FITTED
  return ((2 * wanted - 1) * speed - 1) * speed / FITTED


def rows() -> list[studies.Row]:
  move_all_h = fitted_move_all_h()
  found = []
  for name, published in PUBLISHED.items():
    for share, wanted in zip(SHARES, published, strict=True):
      extra = scavenging.Extra(share, move_all_h=move_all_h)
      for seed in SEEDS:
        took_h = scavenging.hours_for(
          HOURS, extra, name == settings.ELASTIC, np.random.default_rng(seed)
        )
        found.append(
          {
            'method': name, 'extra': share, 'seed': seed,
            'time': round(took_h / HOURS, 4), 'published': wanted,
          }
        )  # fmt: skip
  return found


def times(found: list[studies.Row], name: str, share: float) -> list[float]:
  return [
    row['time'] for row in found
    if (row['method'], row['extra']) == (name, share)
  ]  # fmt: skip


def tables(found: list[studies.Row]) -> str:
  body, off = [], {}
  for share in SHARES:
    line: list[str] = [f'+{100 * share:g}%']
    for name, published in PUBLISHED.items():
      got, wanted = times(found, name, share), published[SHARES.index(share)]
      by = 100 * (float(np.mean(got)) / wanted - 1)
      off[name, share] = by
      line += [f'{study.spread(got, ".2f")} / {wanted:.2f}', f'{by:+.1f}%']
    body.append(line)
  predicted = [
    abs(by) for (name, share), by in off.items()
    if share and (name, share) != (settings.ELASTIC, FITTED)
  ]  # fmt: skip
  return '\n\n'.join(
    (
      'Training time relative to no extra chips (model / published):',
      study.table(
        ('extra chips', *(x for name in PUBLISHED for x in (name, 'error'))),
        body,
      ),
      (
        f'The largest error of a predicted cell is {max(predicted):.1f}%. The '
        f'resizing cost is fitted to the +{100 * FITTED:g}% cell of '
        f'`{settings.ELASTIC}`: moving the whole state would take '
        f'{fitted_move_all_h():g} times the interval between capacity changes.'
      ),
    )
  )


def draw(path: pathlib.Path, found: list[studies.Row]) -> None:
  with plots.picture(path) as axes:
    for name, published in PUBLISHED.items():
      ours = [np.mean(times(found, name, x)) for x in SHARES]
      extras: Sequence[float] = [100 * x for x in SHARES]
      (line,) = axes.plot(extras, ours, label=name)
      axes.plot(extras, published, 'x', color=line.get_color())
    axes.set(xlabel='extra chips, %; crosses: published', ylabel='time')
    axes.legend()
    axes.grid(alpha=0.3)


STUDY = studies.Study(pathlib.Path(__file__).parent, rows, tables, draw)

if __name__ == '__main__':
  studies.main(STUDY, __doc__)
