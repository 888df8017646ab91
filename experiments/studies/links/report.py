"""Prints the study's table and crossing points, and draws loss_by_link.png.

python -m experiments.studies.links.report
"""

from collections.abc import Iterator, Mapping, Sequence
import itertools
import math
import pathlib
import statistics

from matplotlib import figure as figure_lib

from diloco_jax.telemetry.analysis.comparison import spread
from experiments import results
from experiments.studies.links import setting

FIGURE = 'loss_by_link.png'
# The name, the color and the line of each arm.
STYLES = {
  'parallel_muon': ('Idealized data parallelism, Muon', 'C1', 'o--'),
  'islands_muon': ('Islands, Muon', 'C0', 's-'),
  'parallel_adamw': ('Idealized data parallelism, AdamW', 'C4', 'o--'),
  'islands_adamw': ('Islands, AdamW', 'C2', 's-'),
}
Points = Mapping[int, Sequence[results.Row]]  # The runs on each link.


def by_arm(rows: Sequence[results.Row]) -> dict[str, Points]:
  found: dict[str, dict[int, list[results.Row]]] = {x: {} for x in STYLES}
  for row in sorted(rows, key=lambda x: x['link']):
    found.setdefault(row['arm'], {}).setdefault(row['link'], []).append(row)
  return {k: x for k, x in found.items() if x}


def stored() -> list[results.Row]:
  text = results.reported_text(setting.HERE)
  return [x for x in results.read(setting.HERE) if x['text'] == text]


def _losses(runs: Sequence[results.Row]) -> list[float]:
  return [x['eval_loss'] for x in runs]


def _style(arm: str) -> tuple[str, str, str]:
  return STYLES.get(arm, (arm, 'C3', 'D-'))


def crossing(islands: Points, parallel: Points) -> float | None:
  """Returns the link from which islands win, interpolated on a logarithmic axis."""
  gaps = {
    k: statistics.fmean(_losses(x)) - statistics.fmean(_losses(parallel[k]))
    for k, x in islands.items()
    if k in parallel
  }
  for (fast, above), (slow, below) in itertools.pairwise(gaps.items()):
    if above > 0 >= below:
      return fast * math.pow(slow / fast, above / (above - below))
  return None


def rows() -> Iterator[str]:
  return lines(by_arm(stored()))


def lines(arms: Mapping[str, Points]) -> Iterator[str]:
  """Yields the rows of the table, and then each pair's crossing point."""
  for arm, points in arms.items():
    cells = [
      spread(_losses(runs), '.3f')
      + ', not bracketed' * (not runs[0]['bracketed'])
      if (runs := points.get(link))
      else '-'
      for link in setting.LINKS
    ]
    yield f'| {_style(arm)[0]} | {" | ".join(cells)} |'
  for kind in 'muon', 'adamw':
    pair = (arms.get(f'{x}_{kind}', {}) for x in ('islands', 'parallel'))
    if link := crossing(*pair):
      yield f'{kind}: {link:.1f} steps, or {setting.mbps_at_1b(link):.0f} Mbit/s'


def draw(arms: Mapping[str, Points], path: pathlib.Path) -> None:
  figure = figure_lib.Figure((7.5, 4.6), layout='constrained')
  axes = figure.subplots()
  for arm, points in arms.items():
    name, color, style = _style(arm)
    losses = [_losses(x) for x in points.values()]
    means = [*map(statistics.fmean, losses)]
    axes.plot([*points], means, style, color=color, label=name)
    band = [*map(min, losses)], [*map(max, losses)]
    axes.fill_between([*points], *band, color=color, alpha=0.2, lw=0)
    for (link, runs), mean in zip(points.items(), means, strict=True):
      if not runs[0]['bracketed']:
        axes.annotate(
          'more tuning might help',
          (link, mean),
          (4, -12),
          textcoords='offset points',
          size=8,
          color=color,
        )
  hours = setting.DEADLINE * setting.STEP_S / 3600
  axes.set(
    title=f'Simulated at {setting.model_size()[0] / 1e6:.2f} M parameters;'
    ' bands span the seeds',
    xscale='log',
    xlabel='steps that one upload of the 4-bit model takes',
    ylabel=f'held-out loss after {hours:g} hours, nats per byte',
  )
  axes.set_xticks(setting.LINKS, map(str, setting.LINKS))
  top = axes.secondary_xaxis('top')
  top.set_xticks(
    setting.LINKS,
    [f'{float(f"{setting.mbps_at_1b(x):.2g}"):,.0f}' for x in setting.LINKS],
  )
  top.set_xlabel(
    'equivalent Mbit/s for 1 B parameters on one H200'
    f' (32,768 tokens in {setting.H200_STEP_S:g} s)'
  )
  for x in axes, top:
    x.minorticks_off()
  axes.grid(alpha=0.3)
  axes.legend()
  figure.savefig(path, dpi=120, metadata={'Software': None})


def paired(arms: Mapping[str, Points]) -> dict[str, Points]:
  """Leaves out each baseline whose islands were not measured.

  Such a baseline would flatter the islands that have a better inner optimizer.
  """
  return {
    arm: points
    for arm, points in arms.items()
    if arm.replace('parallel', 'islands') in arms
  }


def main() -> None:
  arms = by_arm(stored())
  print(*lines(arms), sep='\n')
  draw(paired(arms), setting.HERE / FIGURE)


if __name__ == '__main__':
  main()
