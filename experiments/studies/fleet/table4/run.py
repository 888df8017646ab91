r"""Bandwidth that each method needs for a compute utilisation.

Question: does the model of layers and one link give the published table?

  python experiments/studies/fleet/table4/run.py [--out=FILE]

Nothing is fitted and there is no chance in it. 16 bits a parameter, 4 with
FP4; fragments of three layers, strided; an overlap of one step.
"""

from collections.abc import Iterator
import math
import pathlib
import sys

import numpy as np

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[4]))

from diloco_jax.planner.fleet import plots
from diloco_jax.planner.fleet import settings
from diloco_jax.planner.fleet import utilisation
from experiments import study
from experiments.studies.fleet import studies

TARGETS = (0.5, 0.8, 0.9, 0.95, 0.99)
MODELS = {
  '1B': settings.Job(parameters=1e9, layers=24, step_s=0.1),
  '10B': settings.Job(parameters=1e10, layers=48, step_s=0.8),
  '100B': settings.Job(parameters=1e11, layers=108, step_s=4.9),
}
PERIOD = 100
FRAGMENT_LAYERS = 3
# Gbit/s, arXiv 2501.18512, table 4.
PUBLISHED = {
  ('1B', 'data-parallel'): (86.8, 152.6, 184.2, 222.3, 569.0),
  ('1B', 'DiLoCo'): (1.4, 6.2, 13.3, 23.3, 86.8),
  ('1B', 'streaming'): (1.4, 5.2, 9.1, 16.0, 28.1),
  ('1B', '+ overlap'): (1.4, 4.3, 6.2, 9.1, 11.0),
  ('1B', '+ overlap + FP4'): (0.4, 0.9, 1.7, 2.0, 3.0),
  ('10B', 'data-parallel'): (104.8, 222.3, 222.3, 268.3, 471.5),
  ('10B', 'DiLoCo'): (1.7, 7.5, 16.0, 33.9, 104.8),
  ('10B', 'streaming'): (1.7, 5.2, 9.1, 13.3, 19.3),
  ('10B', '+ overlap'): (1.7, 3.6, 5.2, 6.2, 7.5),
  ('10B', '+ overlap + FP4'): (0.4, 0.9, 1.4, 1.4, 1.7),
  ('100B', 'data-parallel'): (184.2, 323.8, 390.7, 390.7, 471.5),
  ('100B', 'DiLoCo'): (3.0, 11.0, 23.3, 49.4, 184.2),
  ('100B', 'streaming'): (2.4, 6.2, 9.1, 11.0, 19.3),
  ('100B', '+ overlap'): (1.7, 3.6, 4.3, 5.2, 5.2),
  ('100B', '+ overlap + FP4'): (0.5, 0.9, 1.1, 1.1, 1.4),
}
# The published bandwidths are all on this grid, printed with one decimal.
GRID = np.logspace(-1, 3, 50)
STEP = math.log(GRID[1] / GRID[0])


def method(name: str, job: settings.Job) -> settings.Method:
  if name == 'data-parallel':
    return settings.PAPERS[settings.DATA_PARALLEL]
  if name == 'DiLoCo':
    return settings.Method(settings.DILOCO, PERIOD, 1, 0)
  return settings.Method(
    settings.STREAMING,
    PERIOD,
    fragments=job.layers // FRAGMENT_LAYERS,
    overlap=int('overlap' in name),
    codec='fp4_e3m0' if 'FP4' in name else 'bf16',
  )


def bandwidth_for(
  share: float, job: settings.Job, method: settings.Method
) -> float:
  """Gbit/s at which the utilisation reaches this share, to a thousandth."""
  low, high = 1e-4, 1e5
  while high / low > 1.001:
    middle = (low * high) ** 0.5
    if utilisation.utilisation(job, method, settings.Link(middle)) >= share:
      high = middle
    else:
      low = middle
  return high


def on_grid(gbit_s: float) -> int:
  """The nearest bandwidth of the grid."""
  return int(np.argmin(np.abs(np.log(GRID / gbit_s))))


def cells() -> Iterator[studies.Row]:
  for (size, name), published in PUBLISHED.items():
    job = MODELS[size]
    for target, wanted in zip(TARGETS, published, strict=True):
      gbit_s = bandwidth_for(target, job, method(name, job))
      yield {
        'model': size, 'method': name, 'utilisation': target,
        'gbit_s': round(gbit_s, 3),
        'on_grid_gbit_s': round(float(GRID[on_grid(gbit_s)]), 3),
        'published_gbit_s': wanted,
        'steps_off': on_grid(gbit_s) - on_grid(wanted),
      }  # fmt: skip


def tables(found: list[studies.Row]) -> str:
  body = []
  for size, name in PUBLISHED:
    there = [x for x in found if (x['model'], x['method']) == (size, name)]
    body.append(
      (
        size, name,
        *(f'{x["gbit_s"]:.3g} / {x["published_gbit_s"]:g}' for x in there),
      )
    )  # fmt: skip
  steps = [x['steps_off'] for x in found]
  ratios = [x['gbit_s'] / x['published_gbit_s'] for x in found]
  counts = ', '.join(f'{x:+d} in {steps.count(x)}' for x in sorted(set(steps)))
  return '\n\n'.join(
    (
      'Bandwidth in Gbit/s needed for each utilization (model / published):',
      study.table(
        ('model', 'method', *(f'{100 * x:g}%' for x in TARGETS)), body
      ),
      (
        f'The distance from the published value, in grid steps, is {counts} of '
        'the cells. The ratio of modeled to published bandwidth is '
        f'{min(ratios):.2f} to {max(ratios):.2f}, with a median of '
        f'{np.median(ratios):.2f}.'
      ),
    )
  )


def draw(path: pathlib.Path, found: list[studies.Row]) -> None:
  """Utilisation against bandwidth for the middle model."""
  del found
  job = MODELS['10B']
  gbit_s = np.logspace(-1, 3, 60)
  with plots.picture(path) as axes:
    for size, name in PUBLISHED:
      if size != '10B':
        continue
      shares = [
        100 * utilisation.utilisation(
          job, method(name, job), settings.Link(float(x))
        )
        for x in gbit_s
      ]  # fmt: skip
      (line,) = axes.plot(gbit_s, shares, label=name)
      axes.plot(
        PUBLISHED[size, name], [100 * x for x in TARGETS], 'x',
        color=line.get_color(),
      )  # fmt: skip
    axes.set_xscale('log')
    axes.set(
      xlabel='Gbit/s, 10B parameters; crosses: published',
      ylabel='compute utilisation, %',
    )
    axes.legend(fontsize=8)
    axes.grid(alpha=0.3)


STUDY = studies.Study(
  pathlib.Path(__file__).parent, lambda: list(cells()), tables, draw
)

if __name__ == '__main__':
  studies.main(STUDY, __doc__)
