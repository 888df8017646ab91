"""Pictures of a fleet: goodput against chips, utilisation against bandwidth,
and when each island works.
"""

from collections.abc import Iterator, Mapping, Sequence
import contextlib
import pathlib
from typing import Any

import numpy as np

from diloco_jax.planner.fleet import utilisation
from diloco_jax.planner.fleet.search import Choice
from diloco_jax.planner.fleet.settings import BITS
from diloco_jax.planner.fleet.settings import DECOUPLED
from diloco_jax.planner.fleet.settings import ELASTIC
from diloco_jax.planner.fleet.settings import PAPERS
from diloco_jax.planner.fleet.settings import Job
from diloco_jax.planner.fleet.settings import Link
from diloco_jax.planner.fleet.timelines import Timeline

Curves = Mapping[str, Mapping[int, Sequence[float]]]  # name -> chips -> runs


@contextlib.contextmanager
def picture(path: pathlib.Path, height: float = 3.6) -> Iterator[Any]:
  """Axes; a PNG when they are left."""
  import matplotlib

  matplotlib.use('Agg')
  from matplotlib import pyplot as plt

  figure, axes = plt.subplots(figsize=(6.4, height))
  yield axes
  figure.savefig(path, dpi=90, bbox_inches='tight', metadata={'Software': None})
  plt.close(figure)


def goodput(path: pathlib.Path, curves: Curves) -> None:
  """Goodput against chips, a line for each name, with its range over seeds."""
  with picture(path) as axes:
    for name, points in curves.items():
      runs = 100 * np.array([list(x) for x in points.values()])  # [chips, runs]
      mean = runs.mean(1)
      spread = np.stack([mean - runs.min(1), runs.max(1) - mean])
      axes.errorbar(
        list(points), mean, yerr=spread, marker='o', markersize=4, capsize=3,
        label=name,
      )  # fmt: skip
    chips = sorted({x for points in curves.values() for x in points})
    axes.set_xscale('log', base=2)
    axes.set_xticks(chips, [f'{x:,}' for x in chips])
    axes.set(xlabel='chips', ylabel='goodput, %', ylim=(0, 100))
    axes.legend(fontsize=8)
    axes.grid(alpha=0.3)


def bandwidth(path: pathlib.Path, job: Job) -> None:
  """Compute utilisation against bandwidth, of methods that wait for links.

  Islands that do not wait compute all the time; shown is where their links
  become too slow for the period.
  """
  gbit_s = np.logspace(-1, 3, 33)
  with picture(path) as axes:
    for name, method in PAPERS.items():
      if name == DECOUPLED:
        least = job.parameters * BITS[method.codec] / method.period / job.step_s
        label = f'{name} keeps H = {method.period}'
        axes.axvline(least / 1e9, color='gray', linestyle=':', label=label)
      elif name != ELASTIC:  # as the other data-parallel job
        shares = [
          100 * utilisation.utilisation(job, method, Link(float(x)))
          for x in gbit_s
        ]
        axes.plot(gbit_s, shares, label=name)
    axes.set_xscale('log')
    axes.set(
      xlabel='Gbit/s, each way of each link', ylabel='compute utilisation, %'
    )
    axes.legend(fontsize=8)
    axes.grid(alpha=0.3)


def choices(path: pathlib.Path, found: Sequence[Choice], wanted: float) -> None:
  """Goodput against traffic of every setting, by the number of islands.

  Hollow: the links are too slow for the period.
  """
  with picture(path) as axes:
    for number, count in enumerate(sorted({x.islands for x in found})):
      for keeps, fill in ((True, 'full'), (False, 'none')):
        there = [
          x.outcome for x in found
          if (x.islands, x.keeps_period) == (count, keeps)
        ]  # fmt: skip
        axes.plot(
          [x.gbit_s for x in there], [100 * x.goodput for x in there], 'o',
          color=f'C{number}', fillstyle=fill,
          label=f'{count} islands' if keeps else None,
        )  # fmt: skip
    axes.axhline(100 * wanted, color='gray', linestyle=':', label='wanted')
    axes.set_xscale('log')
    axes.set(xlabel='Gbit/s, each way of each link', ylabel='goodput, %')
    axes.legend(fontsize=8)
    axes.grid(alpha=0.3)


def islands(
  path: pathlib.Path,
  timelines: Mapping[str, Sequence[Timeline]],
  until_s: float,
) -> None:
  """When each island works, a row for each."""
  rows = [
    (f'{name} {k}' if len(there) > 1 else name, x)
    for name, there in timelines.items()
    for k, x in enumerate(there)
  ]
  with picture(path, 0.8 + 0.25 * len(rows)) as axes:
    for row, (_, timeline) in enumerate(rows):
      shown = timeline.begins < until_s
      begins = timeline.begins[shown] / 60
      ends = np.minimum(timeline.ends[shown], until_s) / 60
      spans = list(zip(begins, ends - begins, strict=True))
      axes.broken_barh(spans, (row - 0.4, 0.8))
    axes.set_yticks(range(len(rows)), [name for name, _ in rows], fontsize=8)
    axes.invert_yaxis()
    axes.set(xlabel='minutes', xlim=(0, until_s / 60))
