"""Write the tables of experiments/benchmarks/README.md from the raw results.

  python experiments/benchmarks/tables.py

Uses the last row of each kind in experiments/benchmarks/results/.
"""

import json
import pathlib
import sys

sys.path.insert(0, str(pathlib.Path(__file__).parents[2]))


HERE = pathlib.Path(__file__).parent
README = HERE / 'README.md'
MARKER = '<!-- tables -->'
FULL_S = 0.062  # a plain loop's time where nobody slows this machine's cores


def rows(name: str) -> list[dict]:
  text = (HERE / 'results' / f'{name}.jsonl').read_text()
  return [json.loads(line) for line in text.splitlines()]


def table(header: tuple[str, ...], body: list[tuple]) -> str:
  lines = ['| ' + ' | '.join(header) + ' |', '|' + '---|' * len(header)]
  lines += ['| ' + ' | '.join(str(x) for x in row) + ' |' for row in body]
  return '\n'.join(lines)


def transport() -> str:
  last = rows('transport')[-1]
  body = []
  for row in last['summary']:
    if row['way'] == 'tcp':
      continue
    body.append(
      (
        row['mib'],
        {'ours': 'gRPC, checksum', 'ours_tls': 'gRPC, checksum, TLS'}[
          row['way']
        ],
        f'{row["gib_s"]:.2f}',
        f'{row["cpu_s_gib"]:.2f}',
        (
          f'{row["ratio"]:.2f} ({row["ratio_min"]:.2f} to '
          f'{row["ratio_max"]:.2f})'
        ),
      )
    )
  return table(
    ('payload, MiB', 'transport', 'GiB/s', 'CPU seconds per GiB',
     'throughput relative to raw TCP (range)'),
    body,
  )  # fmt: skip


def merge() -> str:
  last = {row['layout']: row for row in rows('merge')}
  return table(
    ('tensor sizes', 'median bandwidth relative to a copy', 'range'),
    [
      (
        row['layout'],
        f'{row["ratio_median"]:.2f}',
        f'{row["ratio_range"][0]:.2f} to {row["ratio_range"][1]:.2f}',
      )
      for row in last.values()
    ],
  )


def codecs() -> str:
  last = {row['codec']: row for row in rows('codecs')}

  def rate(values: list[float]) -> str:
    return '{:.1f} ({:.1f} to {:.1f})'.format(*values)

  return table(
    ('codec', 'bits per parameter', 'encode, GB/s', 'decode, GB/s'),
    [
      (
        row['codec'],
        row['bits'],
        rate(row['encode']),
        rate(row['decode']),
      )
      for row in last.values()
    ],
  )


def data() -> str:
  last = {row['workers']: row for row in rows('data')}
  return table(
    ('workers', 'inner step, ms (range)', 'input wait per step, ms',
     'time to first batch, s', 'worker memory, MiB'),
    [
      (
        workers,
        '{} ({} to {})'.format(row['step_ms'], *row['step_ms_range']),
        row['wait_ms'],
        row['up_s'],
        row['memory_mib'],
      )
      for workers, row in last.items()
    ],
  )  # fmt: skip


def gang() -> str:
  row = rows('gang')[-1]

  def ms(name: str) -> str:
    low, high = row[name]['range']
    return f'{row[name]["median_ms"]:.0f} ({low:.0f} to {high:.0f})'

  return table(
    ('method', 'scatter, ms', 'gather, ms'),
    [
      (f'by {way}', ms(f'there_{way}'), ms(f'back_{way}'))
      for way in ('parts', 'collectives')
    ],
  ) + (
    f'\n\nThe load average was {row["load"]} during this run, so only the'
    ' ranking of the methods is meaningful.'
  )


def event_log() -> str:
  columns = {
    'global_steps': 'global steps',
    'sealed': 'sealed',
    'disk_mb': 'on disk, MB',
    'current_file_mb': 'current file, MB',
    'syncer_s': "syncer's read, CPU seconds",
    'launcher_s': "launcher's read, CPU seconds",
    'longest_append_s': 'longest append, CPU seconds',
  }
  body = [tuple(row[key] for key in columns) for row in rows('event_log')]
  return table(tuple(columns.values()), body)


def main() -> None:
  """Put the tables between the markers."""
  before, _, after = README.read_text(encoding='utf-8').split(MARKER)
  text = '\n\n'.join(
    (
      '## Transport throughput (`transport.py`)',
      transport(),
      '## Merging eight contributions of 64 MiB (`merge.py`)',
      merge(),
      '## Codec throughput on a 16 MiB float32 fragment (`codecs.py`)',
      codecs(),
      '## Input pipeline of the quickstart (`data.py`)',
      data(),
      '## Moving 64 MiB within a two-process island (`gang.py`)',
      gang(),
      '## Event log size and restart time by age (`event_log.py`)',
      event_log(),
    )
  )
  README.write_text(
    f'{before}{MARKER}\n\n{text}\n\n{MARKER}{after}', encoding='utf-8'
  )


if __name__ == '__main__':
  main()
