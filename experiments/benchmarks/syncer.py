"""Parameters that the syncer merges per core-second.

  python experiments/benchmarks/syncer.py --baseline=../release --out=FILE

A real syncer process merges the fixed pseudo-gradients of stand-in islands
(syncer_load.py), with a full quorum, two rounds in flight and no snapshots. It merges
every fragment once, and is then timed in windows of six merges. The cost is its CPU
time, and a merge counts a fragment's parameters once for each island. A second server
with the same traffic and no computation gives the transport's share. --baseline names
another checkout, whose windows alternate with these.

It needs Linux and about 18 GB of memory.
"""

import argparse
from collections.abc import Iterator, Mapping, Sequence
import contextlib
import dataclasses
import itertools
import json
import os
import pathlib
import subprocess
import sys
import tempfile
from typing import NamedTuple

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[1]
SYNCER, TRANSPORT, BASELINE = 'syncer', 'transport', 'baseline'
WINDOW_MERGES = 6


class Setting(NamedTuple):
  """The load on a syncer. A fragment is 16 MiB at a width of 512."""

  islands: int
  fragments: int
  windows: int
  width: int = 512

  def flags(self, codec: str = 'int4') -> list[str]:
    return [
      f'--islands={self.islands}', f'--fragments={self.fragments}',
      f'--width={self.width}', f'--codec={codec}',
    ]  # fmt: skip


SETTINGS = {
  'int4': (
    Setting(2, 6, 6),
    Setting(8, 6, 4),
    Setting(100, 2, 2),
    Setting(100, 2, 1, width=1024),
  ),
  'f32': (Setting(2, 6, 6), Setting(8, 6, 4)),
}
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

  def __init__(
    self, flags: Sequence[str], cache: str, root: pathlib.Path = ROOT
  ):
    environment = os.environ | {
      'PYTHONPATH': str(root),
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
    self.start_cpu_s = 0.0

  def _answer(self) -> str:
    if line := self._process.stdout.readline():
      return line
    raise RuntimeError('the server has failed')

  def started(self) -> tuple[int, str]:
    """Waits for the server; returns its parameter count and JAX's version."""
    answer = json.loads(self._answer())
    self.start_cpu_s = answer['start_cpu_s']
    return sum(answer['sizes']), answer['jax']

  def ask(self, request: object) -> dict:
    print(request, file=self._process.stdin, flush=True)
    return json.loads(self._answer())

  def merge(self, count: int) -> float:
    """Drives so many merges, and returns the server's CPU seconds."""
    answer = self.ask(count)
    self.peak_bytes = answer['peak_bytes']
    return answer['cpu_s']

  def close(self) -> None:
    self._process.communicate()


def measure(
  setting: Setting,
  codec: str,
  scratch: pathlib.Path,
  servers: Mapping[str, pathlib.Path],
) -> list[Row]:
  """Starts all servers, and then loads one at a time, in alternation."""
  if setting.width > 512 and len(servers) > 1:  # They would not fit together.
    alone = ({name: root} for name, root in servers.items())
    return [measure(setting, codec, scratch, x)[0] for x in alone]
  with contextlib.ExitStack() as stack:
    loads = {}
    for name, root in servers.items():
      extra = ['--transport_only'] if name == TRANSPORT else []
      loads[name] = Load(
        setting.flags(codec) + extra, str(scratch / f'cache_{name}'), root
      )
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
      'Codec', 'Islands', 'M parameters per fragment',
      'M parameters per core-second', 'CPU ms per merge',
      'Relative to the baseline', 'Share of the transport', 'Peak memory, GB',
      "The baseline's",
    ),
    ('---',) * 9,
  ]  # fmt: skip
  for row, bare, *old in groups:
    lines.append((
      row.codec, str(row.islands), f'{row.parameters / row.fragments / 1e6:.0f}',
      f'{row.rate:.0f}', f'{row.merge_ms:.0f}',
      f'{row.merge_ms / old[0].merge_ms:.2f}' if old else '',
      f'{bare.merge_ms / row.merge_ms:.0%}', f'{row.peak_bytes / 1e9:.2f}',
      f'{old[0].peak_bytes / 1e9:.2f}' if old else '',
    ))  # fmt: skip
  return ''.join(f'| {" | ".join(line)} |\n' for line in lines)


def merges(args: argparse.Namespace, scratch: pathlib.Path) -> Iterator[dict]:
  """Measures the CPU time and the memory of merges."""
  servers = {SYNCER: ROOT, TRANSPORT: ROOT}
  if args.baseline:
    servers[BASELINE] = args.baseline.resolve()
  groups = []
  for codec, settings in (
    {'int4': [SMOKE]} if args.smoke else SETTINGS
  ).items():
    for setting in settings:
      groups.append(measure(setting, codec, scratch, servers))
      yield from map(dataclasses.asdict, groups[-1])
  print(table(groups))


def start(args: argparse.Namespace, scratch: pathlib.Path) -> Iterator[dict]:
  """Measures the start with 306 tensors and an empty compilation cache."""
  servers = {SYNCER: ROOT}
  if args.baseline:
    servers[BASELINE] = args.baseline.resolve()
  for (name, root), islands in itertools.product(servers.items(), (4, 100)):
    flags = Setting(islands, 34, 0, width=64).flags()
    cache = str(scratch / f'{name}_{islands}')
    with contextlib.closing(Load(flags, cache, root)) as load:
      load.started()
      cpu_s = load.start_cpu_s + load.merge(1)
    yield {'server': name, 'islands': islands, 'cpu_s': cpu_s}


def cores(args: argparse.Namespace, scratch: pathlib.Path) -> Iterator[dict]:
  """Measures the rates and the serial share that `plan` uses."""
  del args
  allowed = sorted(os.sched_getaffinity(0))
  for islands, count in ((2, 2), (24, 2), (24, 1)):
    flags = Setting(islands, 3, 0, width=1536).flags()
    os.sched_setaffinity(0, allowed[:count])  # Both processes inherit this.
    with contextlib.closing(Load(flags, str(scratch))) as load:
      parameters, _ = load.started()
      load.merge(3)
      window = load.ask(9)
    del window['digests']
    yield {
      'islands': islands,
      'cores': count,
      'merged': 3 * parameters,
    } | window


def large(args: argparse.Namespace, scratch: pathlib.Path) -> Iterator[dict]:
  """Runs the syncer of lm_1b until its history is full, and kills it."""
  setting = Setting(islands=16, fragments=args.depth + 2, windows=8)
  flags = [*setting.flags(), f'--depth={args.depth}', '--snapshot_s=90']
  with contextlib.closing(Load(flags, str(scratch))) as load:
    parameters, _ = load.started()
    yield {'depth': args.depth, 'parameters': parameters} | load.ask('plan')
    for period in range(setting.windows + 1):
      if period == setting.windows:
        yield {'restart': load.ask('restart')}
      cpu_s = load.merge(setting.fragments)
      yield {'period': period, 'cpu_s': cpu_s, 'peak_bytes': load.peak_bytes}


def main() -> None:
  parts = {x.__name__: x for x in (merges, start, cores, large)}
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--part', choices=parts, default='merges')
  parser.add_argument('--out', type=pathlib.Path, help='A file of JSON lines.')
  parser.add_argument(
    '--baseline', type=pathlib.Path, help='A checkout to compare with.'
  )
  parser.add_argument('--depth', type=int, default=9, help='For --part=large.')
  parser.add_argument('--smoke', action='store_true', help='One tiny setting.')
  args = parser.parse_args()
  lines = []
  with tempfile.TemporaryDirectory() as folder:
    for row in parts[args.part](args, pathlib.Path(folder).resolve()):
      lines.append(json.dumps(row))
      print(lines[-1], file=sys.stderr, flush=True)
  if args.out:
    args.out.parent.mkdir(parents=True, exist_ok=True)
    args.out.write_text('\n'.join(lines) + '\n', encoding='utf-8')


if __name__ == '__main__':
  main()
