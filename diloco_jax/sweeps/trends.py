"""Draws each arm's result against the one number in which a comparison varies."""

from collections.abc import Iterable, Mapping, Sequence
import math
import pathlib
import statistics

from diloco_jax.sweeps import figures

# The results of the seeds, by the value of the setting.
Line = Mapping[float, Sequence[float]]
_UNLIMITED_AT_ZERO = 'launch.bandwidth_mbps', 'launch.syncer_mbps'
_TICKS_MAX = 10


def _is_number(x: object) -> bool:
  return isinstance(x, int | float) and type(x) is not bool and math.isfinite(x)


def varied(values: Mapping[str, Iterable[object]]) -> str:
  """Returns the only setting that has several values, all of them numbers, or ''."""
  found = []
  for path, given in values.items():
    own = list(given)
    if all(map(_is_number, own)) and len(set(own)) > 1:
      found.append(path)
  return found[0] if len(found) == 1 else ''


def _places(
  path: str, values: Sequence[float]
) -> dict[float, tuple[float, str]]:
  """Returns the position and the label of each value."""
  places = {x: (x, f'{x:g}') for x in values}
  if path in _UNLIMITED_AT_ZERO and 0 in places:
    places[0] = 4 * max(values) or 1, 'unlimited'
  return places


def write(
  workdir: pathlib.Path,
  path: str,
  lines: Mapping[str, Line],
  metric: str,
  y_label: str,
) -> str:
  """Writes the figure, and returns it as HTML. An arm without points keeps its color."""
  places = _places(path, sorted({x for line in lines.values() for x in line}))
  if not places:
    return ''
  stem = workdir / f'{figures.stem(metric)}_by_{figures.stem(path)}'
  with figures.drawing(stem, 1, 1) as ((axes,), legend):
    shown: list[float] = []
    for k, (arm, line) in enumerate(lines.items()):
      points = sorted(
        (places[x][0], statistics.fmean(y), min(y), max(y))
        for x, y in line.items()
        if y
      )
      if points:
        xs, means, lows, highs = zip(*points, strict=True)
        (legend[arm],) = axes.plot(xs, means, figures.style(k), c=f'C{k}')
        axes.fill_between(xs, lows, highs, color=f'C{k}', alpha=0.2, lw=0)
        shown += means
    if any(len(x) > 1 for line in lines.values() for x in line.values()):
      (legend['range of the seeds'],) = axes.fill([], [], c='0.8', lw=0)
    figures.scale(axes.xaxis, [x for x, _ in places.values()], 3.9)
    figures.scale(axes.yaxis, shown, 10)
    if len(places) <= _TICKS_MAX:
      axes.xaxis.minorticks_off()
      axes.set_xticks(*zip(*places.values(), strict=True))
    axes.set(xlabel=figures.short(path), ylabel=y_label)
  caption = 'Points are means over the seeds, and bands show their range.'
  return figures.as_html(stem, caption)
