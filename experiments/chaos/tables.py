"""Makes the table of README.md from the rows of storms.py.

Run it after a study: python experiments/chaos/tables.py
"""

import statistics

import studies

MARK = '<!-- tables: storms -->'


def table(head: list[str], lines: list[list[str]]) -> str:
  rows = [head, ['---'] * len(head), *lines]
  return '\n'.join(f'| {" | ".join(x)} |' for x in rows)


def span(values: list[float], digits: int = 3, unit: str = '') -> str:
  if len(values) == 1:
    return f'{values[0]:.{digits}f}{unit}'
  return (
    f'{statistics.fmean(values):.{digits}f}{unit} '
    f'({min(values):.{digits}f} to {max(values):.{digits}f})'
  )


def share(values: list[float]) -> str:
  return span([100 * x for x in values], 1, '%')


def storms() -> str:
  found = studies.rows(studies.HERE / 'storms.jsonl')
  storm = {x['seed']: x for x in found if x['arm'] == 'storm'}
  calm = {x['seed']: x for x in found if x['arm'] == 'reference'}
  runs = list(storm.values())
  crashes = [
    y for x in runs for y in x['faults']
    if y['kind'] == 'death' and y['target'].startswith('island_')
  ]  # fmt: skip

  def of_runs(key: str, digits: int) -> str:
    return span([x[key] for x in runs], digits)

  def criterion(name: str) -> str:
    return share([x['chaos']['criteria'][name]['got'] for x in runs])

  def of_crashes(key: str) -> str:
    return span([x[key] for x in crashes if x[key] is not None], 1)

  lines = {
    'faults injected': span(
      [sum(x['chaos']['injected'].values()) for x in runs], 0
    ),
    'crashes, freezes and partitions detected': span(
      [len(x['faults']) for x in runs], 0
    ),
    'goodput': share([x['goodput'] for x in runs]),
    'upper bound on goodput, given the restart times': share(
      [x['chaos']['goodput_bound'] for x in runs]
    ),
    'live ÷ configured islands': criterion('live'),
    'participating ÷ live islands': criterion('participating'),
    'islands per merge, out of 6': of_runs('islands_committed', 2),
    'global downtime, s': of_runs('global_downtime_s', 1),
    'time from an island crash to rejoining, s': of_crashes('back_s'),
    'time from an island crash to its next merge, s': of_crashes(
      'first_merge_s'
    ),
    'held-out loss': of_runs('eval_loss', 3),
  }
  if both := sorted(storm.keys() & calm.keys()):
    ratios = [storm[x]['eval_loss'] / calm[x]['eval_loss'] - 1 for x in both]
    lines['held-out loss without faults'] = span(
      [calm[x]['eval_loss'] for x in both]
    )
    lines['loss increase, paired by seed'] = share(ratios)
  return table(['Metric', 'Mean (range)'], [list(x) for x in lines.items()])


def main() -> None:
  path = studies.HERE / 'README.md'
  before, _, after = path.read_text('utf-8').split(MARK)
  path.write_text(f'{before}{MARK}\n\n{storms()}\n\n{MARK}{after}', 'utf-8')


if __name__ == '__main__':
  main()
