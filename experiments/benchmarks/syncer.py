"""Parameters that the syncer merges per core-second.

  python experiments/benchmarks/syncer.py --out=experiments/benchmarks/results/syncer.jsonl

The method is described in syncer.md. With --out, the command replaces that file
and the tables in syncer.md. It needs Linux.
"""

import argparse
from collections.abc import Sequence
import contextlib
import dataclasses
import json
import os
import pathlib
import subprocess
import sys
import tempfile
from typing import NamedTuple

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[1]
DOCUMENT = HERE / 'syncer.md'
MARKER = '<!-- tables -->'
SYNCER, TRANSPORT = 'syncer', 'transport'
CODECS = ('f32', 'int4')
WINDOW_MERGES = 6


class Setting(NamedTuple):
  """The load on a syncer. A fragment is 16 MiB at a width of 512."""

  islands: int
  fragments: int
  windows: int
  width: int = 512


HEADLINE = Setting(islands=8, fragments=24, windows=4)
GROWTH = (Setting(8, 3, 2), Setting(2, 6, 2), Setting(16, 6, 2))
SMOKE = Setting(islands=2, fragments=2, windows=1, width=16)


@dataclasses.dataclass
class Row:
  """The result of one server under one load."""

  server: str
  codec: str
  islands: int
  fragments: int
  parameters: int
  merges: int  # In each window.
  cpu_s: list[float]  # Of each window.
  peak_bytes: int
  jax: str
  cores: int
  load: float

  @property
  def merge_ms(self) -> float:
    return 1e3 * sum(self.cpu_s) / (self.merges * len(self.cpu_s))

  @property
  def rate(self) -> float:
    """Millions of contributed parameters per core-second."""
    return self.islands * self.parameters / self.fragments / self.merge_ms / 1e3


class Load:
  """A server, and the islands that drive it."""

  def __init__(self, flags: Sequence[str], cache: str):
    environment = os.environ | {
      'PYTHONPATH': str(ROOT),
      'JAX_PLATFORMS': 'cpu',
      'JAX_COMPILATION_CACHE_DIR': cache,
      'JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS': '0',
      'JAX_PERSISTENT_CACHE_MIN_ENTRY_SIZE_BYTES': '-1',
    }
    # Without -P, the files of this directory would hide standard modules.
    self._process = subprocess.Popen(
      [sys.executable, '-P', HERE / 'syncer_load.py', *flags],
      env=environment,
      stdin=subprocess.PIPE,
      stdout=subprocess.PIPE,
      text=True,
    )
    self.peak_bytes = 0

  def _answer(self) -> str:
    if line := self._process.stdout.readline():
      return line
    raise RuntimeError('the server has failed')

  def started(self) -> tuple[int, str]:
    """Waits for the server; returns its parameter count and JAX's version."""
    answer = json.loads(self._answer())
    return sum(answer['sizes']), answer['jax']

  def merge(self, count: int) -> float:
    """Drives so many merges, and returns the server's CPU seconds."""
    print(count, file=self._process.stdin, flush=True)
    answer = json.loads(self._answer())
    self.peak_bytes = answer['peak_bytes']
    return answer['cpu_s']

  def close(self) -> None:
    self._process.communicate()


def measure(
  setting: Setting, codec: str, scratch: pathlib.Path, servers: Sequence[str]
) -> list[Row]:
  """Starts all servers, and then loads one at a time, in alternation."""
  flags = [
    f'--islands={setting.islands}', f'--fragments={setting.fragments}',
    f'--width={setting.width}', f'--codec={codec}',
  ]  # fmt: skip
  with contextlib.ExitStack() as stack:
    loads = {}
    for name in servers:
      extra = ['--transport_only'] if name == TRANSPORT else []
      loads[name] = Load(flags + extra, str(scratch / f'cache_{name}'))
      stack.callback(loads[name].close)
    ((parameters, jax),) = {x.started() for x in loads.values()}
    for load in loads.values():
      load.merge(setting.fragments)  # A fragment's first merge costs more.
    cpu_s = {name: [] for name in servers}
    for window in range(setting.windows):
      for name in reversed(servers) if window % 2 else servers:
        cpu_s[name].append(loads[name].merge(WINDOW_MERGES))
  return [
    Row(
      name, codec, setting.islands, setting.fragments, parameters,
      WINDOW_MERGES, cpu_s[name], loads[name].peak_bytes, jax,
      len(os.sched_getaffinity(0)), os.getloadavg()[0],
    )
    for name in servers
  ]  # fmt: skip


def table(groups: Sequence[Sequence[Row]]) -> str:
  """Returns a table with a line for each result of `measure`."""
  lines = [
    (
      'codec', 'parameters, M', 'islands',
      'M parameters per core-second', 'CPU ms per merge',
      'share of the transport', 'peak memory, GB',
    ),
    ('---',) * 7,
  ]  # fmt: skip
  for row, *bare in groups:
    lines.append((
      row.codec, f'{row.parameters / 1e6:.0f}', str(row.islands),
      f'{row.rate:.0f}', f'{row.merge_ms:.0f}',
      f'{bare[0].merge_ms / row.merge_ms:.0%}' if bare else '',
      f'{row.peak_bytes / 1e9:.2f}',
    ))  # fmt: skip
  return ''.join(f'| {" | ".join(line)} |\n' for line in lines)


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--out', type=pathlib.Path, help='A file of JSON lines.')
  parser.add_argument(
    '--smoke', action='store_true', help='One tiny setting; keeps syncer.md.'
  )
  args = parser.parse_args()
  groups = []
  with tempfile.TemporaryDirectory() as folder:
    scratch = pathlib.Path(folder).resolve()
    for codec in ['int4'] if args.smoke else CODECS:
      for setting in [SMOKE] if args.smoke else [HEADLINE, *GROWTH]:
        bare = [] if setting in GROWTH else [TRANSPORT]
        rows = measure(setting, codec, scratch, [SYNCER, *bare])
        groups.append(rows)
        print(table([rows]).splitlines()[-1], file=sys.stderr, flush=True)
  print(table(groups))
  if args.out is None:
    return
  args.out.parent.mkdir(parents=True, exist_ok=True)
  lines = [json.dumps(dataclasses.asdict(x)) for rows in groups for x in rows]
  args.out.write_text('\n'.join(lines) + '\n', encoding='utf-8')
  if not args.smoke:
    method = DOCUMENT.read_text(encoding='utf-8').partition(MARKER)[0]
    DOCUMENT.write_text(f'{method}{MARKER}\n\n{table(groups)}', 'utf-8')


if __name__ == '__main__':
  main()
