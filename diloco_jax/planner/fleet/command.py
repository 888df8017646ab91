"""What `python -m diloco_jax goodput` does."""

from collections.abc import Iterable, Iterator, Sequence
import csv
import dataclasses
import pathlib
import statistics
from typing import Any

import numpy as np

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.planner.fleet import model
from diloco_jax.planner.fleet import plots
from diloco_jax.planner.fleet import scavenging
from diloco_jax.planner.fleet import search as search_lib
from diloco_jax.planner.fleet.settings import DECOUPLED
from diloco_jax.planner.fleet.settings import ELASTIC
from diloco_jax.planner.fleet.settings import METHODS
from diloco_jax.planner.fleet.settings import PAPERS
from diloco_jax.planner.fleet.settings import TOGETHER
from diloco_jax.planner.fleet.settings import Fleet
from diloco_jax.planner.fleet.settings import Job
from diloco_jax.planner.fleet.settings import Link
from diloco_jax.planner.fleet.settings import Method

NOT_REACHED = 1  # exit code of --optimize
SIZES = (1 / 8, 1 / 4, 1 / 2, 1.0, 2.0)  # of the fleet, in the picture
ISLANDS = (2, 4, 8, 16)
CHANGES = 1000  # of extra capacity, for a steady mean
SHOWN_S = 3600.0  # of the islands' time line
SHARES = ('goodput', 'uptime', 'quorate', 'utilisation')
NUMBERS = (
  'interruptions', 'standstills', 'lost_steps', 'participating',
  'staleness_steps', 'period', 'gbit_s',
)  # fmt: skip
Row = dict[str, Any]


@dataclasses.dataclass(frozen=True)
class Request:
  """What is asked for."""

  fleet: Fleet
  job: Job
  method: Method
  link: Link
  extra: scavenging.Extra
  search: search_lib.Search
  horizon_days: float  # of each run
  seeds: int  # runs, each with another seed

  @property
  def horizon_s(self) -> float:
    return self.horizon_days * 86400

  def run(self, method: Method, fleet: Fleet, seed: int) -> model.Outcome:
    return model.simulate(
      fleet, self.job, method, self.link, horizon_s=self.horizon_s, seed=seed
    )


def _cells(request: Request) -> Iterator[tuple[Method, Fleet]]:
  """All methods on the fleet; those of the picture on others as well."""
  for name in METHODS:
    method = request.method if name == request.method.name else PAPERS[name]
    yield method, request.fleet
    if name != request.method.name and name not in TOGETHER:
      continue
    counts = {request.fleet.islands}
    if name not in TOGETHER:
      counts |= {x for x in ISLANDS if x >= method.quorum}
    for chips in sorted({round(request.fleet.chips * x) for x in SIZES}):
      for islands in sorted(counts):
        size = dataclasses.replace(request.fleet, chips=chips, islands=islands)
        if islands <= chips and size != request.fleet:
          yield method, size


def _row(
  method: Method, fleet: Fleet, seed: int, outcome: model.Outcome
) -> Row:
  islands = 1 if method.together else fleet.islands
  row: Row = {
    'method': method.name, 'islands': islands, 'chips': fleet.chips,
    'seed': seed,
  }  # fmt: skip
  row |= {name: round(getattr(outcome, name), 5) for name in SHARES}
  row |= {name: round(getattr(outcome, name), 3) for name in NUMBERS}
  return row


def write(path: pathlib.Path, rows: Sequence[Row]) -> None:
  """A CSV file with a line for each row."""
  with path.open('w', encoding='utf-8', newline='') as out:
    writer = csv.DictWriter(out, list(rows[0]), lineterminator='\n')
    writer.writeheader()
    writer.writerows(rows)


def table(header: Sequence[str], body: Iterable[Sequence[Any]]) -> str:
  """Columns as wide as they need."""
  rows = [tuple(header), *(tuple(map(str, row)) for row in body)]
  widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
  return '\n'.join(
    '  '.join(
      cell.ljust(width) if not k else cell.rjust(width)
      for k, (cell, width) in enumerate(zip(row, widths, strict=True))
    )
    for row in rows
  )


def _percent(rows: Sequence[Row], name: str) -> str:
  """Mean and range over seeds."""
  values = [100 * row[name] for row in rows]
  mean = statistics.mean(values)
  if max(values) - min(values) < 0.05:
    return f'{mean:.1f}'
  return f'{mean:.1f} ({min(values):.1f}-{max(values):.1f})'


def _duration(seconds: float) -> str:
  for unit, name in ((86400.0, 'days'), (3600.0, 'hours'), (60.0, 'minutes')):
    if seconds >= 2 * unit:
      return f'{seconds / unit:.3g} {name}'
  return f'{seconds:.3g} s'


def _summary(request: Request, rows: Sequence[Row]) -> str:
  body = []
  for name in METHODS:
    islands = 1 if name in TOGETHER else request.fleet.islands
    there = [
      row for row in rows
      if (row['method'], row['islands'], row['chips'])
      == (name, islands, request.fleet.chips)
    ]  # fmt: skip
    mean = {x: statistics.mean(row[x] for row in there) for x in NUMBERS}
    body.append(
      (
        name, islands, _percent(there, 'goodput'), _percent(there, 'uptime'),
        f'{mean["standstills"] / request.horizon_days:.0f}',
        f'{mean["participating"]:.2f}', f'{mean["period"]:.0f}',
        f'{mean["staleness_steps"]:.1f}', f'{mean["gbit_s"]:.2f}',
      )
    )  # fmt: skip
  return table(
    ('method', 'islands', 'goodput %', 'uptime %', 'stops/day', 'working',
     'H', 'stale steps', 'Gbit/s'),
    body,
  )  # fmt: skip


def _draw(request: Request, rows: Sequence[Row], workdir: pathlib.Path) -> None:
  curves: dict[str, dict[int, list[float]]] = {}
  for row in sorted(rows, key=lambda x: (x['islands'], x['chips'])):
    if row['method'] not in (request.method.name, *TOGETHER):
      continue
    name = row['method']
    if name not in TOGETHER:
      name += f', {row["islands"]} islands'
    points = curves.setdefault(name, {})
    points.setdefault(row['chips'], []).append(row['goodput'])
  plots.goodput(workdir / 'goodput.png', curves)
  plots.bandwidth(workdir / 'bandwidth.png', request.job)
  shown = dict.fromkeys((*TOGETHER, request.method.name))
  plots.islands(
    workdir / 'islands.png',
    {
      name: request.run(
        request.method if name == request.method.name else PAPERS[name],
        request.fleet, 0,
      ).timelines
      for name in shown
    },
    min(SHOWN_S, request.horizon_s),
  )  # fmt: skip


def _with_extra(request: Request) -> str:
  """How much sooner the run ends with extra chips."""
  extra = request.extra
  work_h = CHANGES * extra.stays_h
  shares = {}
  for name in (ELASTIC, DECOUPLED):
    shares[name] = statistics.mean(
      scavenging.hours_for(
        work_h, extra, name == ELASTIC, np.random.default_rng(seed)
      ) / work_h
      for seed in range(request.seeds)
    )  # fmt: skip
  told = ', '.join(f'{name} {share:.2f}' for name, share in shares.items())
  return (
    f'time with {100 * extra.share:g} % more chips, from '
    f'{100 * extra.from_work:g} % of the work on ÷ time without: {told}'
  )


def compare(request: Request, workdir: pathlib.Path) -> int:
  """All methods on a fleet: a table, a CSV file and pictures."""
  workdir.mkdir(parents=True, exist_ok=True)
  rows = [
    _row(method, fleet, seed, request.run(method, fleet, seed))
    for method, fleet in _cells(request)
    for seed in range(request.seeds)
  ]
  write(workdir / 'goodput.csv', rows)
  _draw(request, rows, workdir)
  fleet = request.fleet
  print(  # noqa: T201
    f'{fleet.chips:,} chips, an interruption every '
    f'{_duration(fleet.chip_mtbi_s / fleet.chips)}; simulated: '
    f'{request.seeds} x {_duration(request.horizon_s)}'
  )
  print(_summary(request, rows))  # noqa: T201
  if request.extra.share:
    print(_with_extra(request))  # noqa: T201
  print(f'{workdir}/: goodput.csv, goodput.png, bandwidth.png, islands.png')  # noqa: T201
  return 0


def _choice_row(choice: search_lib.Choice, search: search_lib.Search) -> Row:
  method, outcome = choice.method, choice.outcome
  return {
    'islands': choice.islands, 'H': method.period, 'P': method.fragments,
    'τ': method.overlap, 'K': method.quorum, 'codec': method.codec,
    'goodput': round(outcome.goodput, 4), 'Gbit/s': round(outcome.gbit_s, 3),
    'price': round(choice.price, 4),
    'does it': _why_not(choice, search) or 'yes',
  }  # fmt: skip


def _why_not(choice: search_lib.Choice, search: search_lib.Search) -> str:
  if not choice.keeps_period:
    return f'no, H becomes {choice.outcome.period:.0f}'
  return '' if choice.reaches(search) else 'no, goodput'


def optimize(request: Request, workdir: pathlib.Path) -> int:
  """The cheapest setting that does what is asked, and all others.

  Raises:
    UserError: the method has no islands to choose.
  """
  if request.method.together:
    expected = 'a method with islands, for example decoupled_diloco'
    raise UserError([Problem('method.name', request.method.name, expected, '')])
  workdir.mkdir(parents=True, exist_ok=True)
  search = request.search
  found = search_lib.choices(
    request.fleet, request.job, request.method, request.link, search,
    horizon_s=request.horizon_s,
  )  # fmt: skip
  rows = [_choice_row(x, search) for x in found]
  write(workdir / 'choices.csv', rows)
  shown = search_lib.least_overlap(found)
  rows = [_choice_row(x, search) for x in shown]
  print(table(list(rows[0]), [tuple(row.values()) for row in rows]))  # noqa: T201
  plots.choices(workdir / 'choices.png', found, search.goodput)
  print(f'{workdir}/: choices.csv with every overlap, choices.png')  # noqa: T201
  limit = f' and {search.gbit_s:g} Gbit/s' if search.gbit_s else ''
  wanted = f'goodput {search.goodput:g}{limit}'
  best = search_lib.best(found, search)
  if best is None:
    print(f'{wanted}: no setting does it')  # noqa: T201
    return NOT_REACHED
  method = best.method
  print(  # noqa: T201
    f'{wanted}: take {best.islands} islands, H={method.period}, '
    f'P={method.fragments}, τ={method.overlap}, K={method.quorum}, '
    f'{method.codec}; goodput {best.outcome.goodput:.3f}, '
    f'{best.outcome.gbit_s:.3g} Gbit/s, {best.price:.4g} for an hour of '
    'undisturbed work of a chip'
  )
  return 0
