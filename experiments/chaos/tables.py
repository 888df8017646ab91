"""Makes the tables of README.md from the rows of the studies.

Run it after a study: python experiments/chaos/tables.py
"""

import statistics
from typing import Any

import studies

MARK = '<!-- tables: {} -->'
Row = dict[str, Any]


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
    'seeds': ', '.join(map(str, sorted(storm))),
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
  return table(['', 'mean (range)'], [list(x) for x in lines.items()])


def kills() -> str:
  last = {row['arm']: row for row in studies.rows(studies.HERE / 'kills.jsonl')}
  heads = {
    'twenty': 'twenty kills', 'one': 'one kill',
    'unpadded': 'one kill, no minimum step time',
  }  # fmt: skip
  arms = [x for x in heads if x in last]
  columns = [_kills_column(last[x]) for x in arms]
  lines = [[label, *(x[label] for x in columns)] for label in KILLS_LINES]
  return table(['', *(heads[x] for x in arms)], lines)


KILLS_LINES = (
  'kills detected',
  "survivors' p99 `exchange_s`, ms",
  "survivors' p99 `exchange_s` before the first kill, ms",
  "survivors' maximum `exchange_s`, ms",
  "survivors' slowest step ÷ minimum step time",
  'kill to next merge, s',
  'merge interval, s',
  'merge interval around a kill, s',
  'grace window, s',
  'kill to rejoining, s',
  "kill to the island's next merge, s",
  'restart phase: process start, s',
  'restart phase: compile, s',
  'restart phase: restore, s',
  'restart phase: warmup, s',
  'restart phase: join, s',
  'restored from',
)


def _kills_column(row: Row) -> dict[str, str]:
  def spread(value: Row) -> str:
    if value['low'] == value['high']:
      return f'{value["median"]:.3f}'
    return f'{value["median"]:.3f} ({value["low"]:.3f} to {value["high"]:.3f})'

  values = [
    str(row['kills']),
    f'{row["exchange_p99_ms"]:.2f}',
    f'{row["exchange_before_p99_ms"]:.2f}'
    if 'exchange_before_p99_ms' in row
    else '',
    f'{row["exchange_worst_ms"]:.2f}',
    '' if row['arm'] == 'unpadded' else f'{row["step_worst_of_floor"]:.3f}',
    *(
      spread(row[x])
      for x in (
        'next_merge_s', 'usual_gap_s', 'gap_with_kill_s', 'grace_s', 'back_s',
        'first_merge_s',
      )
    ),
    *(
      spread(row['parts_s'][f'{x}_s'])
      for x in ('start', 'compile', 'restore', 'warm_up', 'join')
    ),
    ', '.join(x.replace('_', ' ') for x in row['entries']),
  ]  # fmt: skip
  return dict(zip(KILLS_LINES, values, strict=True))


def resume() -> str:
  """The newest runs of each seed."""
  newest = {
    (x['seed'], x['arm'] == 'resumed'): x
    for x in studies.rows(studies.HERE / 'resume.jsonl')
  }
  lines = [
    [
      str(x['seed']),
      x['arm'],
      str(x['killed_at_step'] or '–'),
      f'{x["eval_loss"]:.4f}',
      str(x['merges']),
      str(x['merges_lost']),
      f'{x["tokens_trained"]:.0f}',
      f'{x["tokens_merged"]:.0f}',
      f'{x["tokens_lost"]:.0f}',
      f'{x["tokens_pending"]:.0f}',
    ]
    for _, x in sorted(newest.items())
  ]
  head = [
    'seed', 'run', 'killed at global step', 'held-out loss', 'merges',
    'merges lost', 'tokens trained', 'tokens merged', 'tokens lost',
    'tokens pending',
  ]  # fmt: skip
  return table(head, lines)


def soak() -> str:
  """Every real run, and the newest virtual one of each seed."""
  lines = []
  found = studies.rows(studies.HERE / 'soak.jsonl')
  virtual = {x['seed']: x for x in found if x['arm'] == 'virtual'}
  real = [x for x in found if x['arm'] == 'real']
  for x in (*virtual.values(), *real):
    if x['arm'] == 'virtual':
      what = (
        f'{x["events"]:,} events, {x["merges"]:,} merges per fragment, '
        f'{x["faults"]} faults of {x["kinds"]} kinds'
      )
      ended = x['failure'] or 'no failure'
      lines.append([f'virtual, seed {x["seed"]}', what, ended])
    else:
      struck = sum(x['chaos']['injected'].values())
      what = (
        f'{x["wall_s"]:.0f} s, {x["merges"]:,} merges, {struck} faults, '
        f'{len(x["faults"])} detected, goodput {100 * x["goodput"]:.1f}%, '
        f'held-out loss {x["eval_loss"]:.3f}'
      )
      lines.append(['real processes', what, f'exit code {x["code"]}'])
  return table(['10,000 global steps', 'summary', 'outcome'], lines)


def crash_points() -> str:
  newest = {
    x['point']: x for x in studies.rows(studies.HERE / 'crash_points.jsonl')
  }
  failed = [f'`{name}` fails.' for name, x in newest.items() if not x['good']]
  lost = max(x['merges_lost'] for x in newest.values())
  passed = f'{len(newest) - len(failed)} of {len(newest)} crash points pass'
  return ' '.join(
    [f'{passed}, and none loses more than {lost} merge.', *failed]
  )


TABLES = {
  'storms': storms,
  'kills': kills,
  'resume': resume,
  'soak': soak,
  'crash_points': crash_points,
}


def main() -> None:
  path = studies.HERE / 'README.md'
  text = path.read_text('utf-8')
  for name, make in TABLES.items():
    if not (studies.HERE / f'{name}.jsonl').exists():
      continue
    mark = MARK.format(name)
    before, _, rest = text.partition(mark)
    _, _, after = rest.partition(mark)
    text = f'{before}{mark}\n\n{make()}\n\n{mark}{after}'
  path.write_text(text, 'utf-8')


if __name__ == '__main__':
  main()
