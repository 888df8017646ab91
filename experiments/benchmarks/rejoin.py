"""Measures the time from `kill -9` of an island to its next merged work.

  python experiments/benchmarks/rejoin.py \
      --out=experiments/benchmarks/results/rejoin.jsonl

Each case is a real `diloco-jax train` with default restart settings, whose
island 1 is killed. With `--out`, the script also regenerates the table in
rejoin.md. It needs Linux, two idle cores and, for `scale`, 12 GiB of memory.
"""

import argparse
from collections.abc import Callable, Iterator, Sequence
import contextlib
import json
import os
import pathlib
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from typing import NamedTuple, TypeVar

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[1]
# This directory's codecs.py would hide the standard library's.
sys.path[0] = str(ROOT)

from diloco_jax.launch.cluster import discovery  # noqa: E402
from diloco_jax.run_dir import RunDir  # noqa: E402
from diloco_jax.telemetry import jsonl  # noqa: E402
from diloco_jax.telemetry import process_table  # noqa: E402
from diloco_jax.telemetry.analysis import reader  # noqa: E402
from experiments import results  # noqa: E402

T = TypeVar('T')
VICTIM = 1
TIMEOUT_S = 600.0  # For any one event.
MARKER = '<!-- table -->'
FLAGS = (
  '--config.steps=100000',
  '--config.metrics.eval_every_s=0.0',
  '--config.metrics.tape_segment_mb=0.0',  # One file, which `Run` follows.
  '--config.launch.restart.forgive_s=0.0',  # Every kill is a first one.
)
PARTS = {
  'notice_s': 'launcher notices',
  'backoff_s': 'back-off',
  'start_s': 'imports, task and data',
  'compile_s': 'trace and load the step',
  'restore_s': 'read the checkpoint',
  'warm_up_s': 'small programs',
  'join_s': 'admission and download',
  'first_merge_s': 'first steps and round',
}


class Case(NamedTuple):
  """A configuration, and how its island is killed."""

  config: str
  kills: int
  merges: int  # Of the victim's work between its start and a kill.
  flags: tuple[str, ...] = ()


CASES = {
  # Without the flag, the first checkpoint would come only after 30 s.
  'quickstart': Case('quickstart', 3, 12, ('--config.checkpoint.every_s=5.0',)),
  'scale': Case('experiments/benchmarks/scale/config.py', 1, 2),
}


class Run:
  """Watches the directory of a running `train`."""

  def __init__(self, launcher: 'subprocess.Popen[bytes]', folder: RunDir):
    self._launcher = launcher
    self._folder = folder
    self._tape = jsonl.LineTail(folder.syncer_tape)
    self._merged_s: dict[int, list[float]] = {}  # By the victim's incarnation.

  def until(self, look: Callable[[], T | None]) -> T:
    """Returns the first true value of `look`."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (found := look()):
      if self._launcher.poll() is not None or time.monotonic() > deadline:
        raise RuntimeError('the run has ended or is stuck')
      time.sleep(0.2)
    return found

  def merges(self, incarnation: int) -> list[float]:
    """Returns the times of the merges that contain an incarnation's work."""
    for line in self._tape.poll():
      if b'"kind":"merge"' in line and 'inputs' in (row := json.loads(line)):
        for island, life, *_ in row['inputs']:
          if island == VICTIM:
            self._merged_s.setdefault(life, []).append(row['t_s'])
    return self._merged_s.get(incarnation, [])

  def has_checkpoint(self) -> bool:
    folder = self._folder.checkpoints_of(f'island_{VICTIM}')
    return any(x.name.isdigit() for x in folder.glob('*'))

  def processes(self) -> list[results.Row]:
    path = self._folder.processes
    return process_table.read_processes(path) if path.exists() else []

  def _victims(self) -> list[results.Row]:
    wanted = ('island', VICTIM)
    return [x for x in self.processes() if (x['role'], x['index']) == wanted]

  def kill(self, incarnation: int, merges: int) -> results.Row:
    """Kills the victim once it has a checkpoint, and times its return."""
    self.until(lambda: len(self.merges(incarnation)) >= merges)
    self.until(self.has_checkpoint)
    killed_s = discovery.clock(self._folder.root).now()
    os.kill(self._victims()[-1]['pid'], signal.SIGKILL)
    merged_s = self.until(lambda: self.merges(incarnation + 1))[0]
    old, new = self._victims()[-2:]
    start = reader.read_rows(self._folder.starts(VICTIM))[-1]
    times = {
      'total_s': merged_s - killed_s,
      'notice_s': old['ended_s'] - killed_s,
      'backoff_s': new['started_s'] - old['ended_s'],
      **{name: start[name] for name in PARTS if name in start},
      'first_merge_s': merged_s - start['t_s'],
    }
    return {'entry': start['entry']} | {
      k: round(x, 3) for k, x in times.items()
    }


@contextlib.contextmanager
def training(tree: pathlib.Path, case: Case) -> Iterator[Run]:
  """Runs `train` with the code in `tree`, and ends all of its processes."""
  # The first process compiles the bytecode, as an installation would have.
  env = {k: x for k, x in os.environ.items() if k != 'PYTHONDONTWRITEBYTECODE'}
  with tempfile.TemporaryDirectory() as temporary:
    folder, log = RunDir(f'{temporary}/run'), pathlib.Path(temporary, 'log')
    with log.open('wb') as output:
      launcher = subprocess.Popen(
        [
          sys.executable, '-m', 'diloco_jax', 'train', *FLAGS, *case.flags,
          f'--config={case.config}', f'--workdir={folder.root}',
        ],
        cwd=tree, env=env | {'PYTHONPATH': str(tree)}, stdout=output,
        stderr=output,
      )  # fmt: skip
    run = Run(launcher, folder)
    try:
      yield run
    except RuntimeError:
      print(log.read_text(), file=sys.stderr)
      raise
    finally:
      launcher.send_signal(signal.SIGSTOP)  # It must restart nobody.
      for row in run.processes() if launcher.poll() is None else ():
        if row['ended_s'] is None and row['pid'] != launcher.pid:
          with contextlib.suppress(ProcessLookupError):
            os.killpg(row['pid'], signal.SIGKILL)
      launcher.kill()
      launcher.wait()
      time.sleep(1.0)  # The children release their memory and their files.


def table(rows: Sequence[results.Row]) -> str:
  """Returns the median seconds, with one column per case."""
  columns: dict[str, list[results.Row]] = {}
  for row in rows:
    columns.setdefault(row['case'], []).append(row)

  def line(name: str, cell: Callable[[list[results.Row]], str]) -> list[str]:
    return [name, *map(cell, columns.values())]

  def median(key: str) -> Callable[[list[results.Row]], str]:
    return lambda kills: f'{statistics.median(x[key] for x in kills):.2f}'

  def each(key: str) -> Callable[[list[results.Row]], str]:
    return lambda kills: ', '.join(f'{x[key]:.1f}' for x in kills)

  lines = [
    ['median seconds', *columns],
    ['---'] * (len(columns) + 1),
    *(line(name, median(key)) for key, name in PARTS.items()),
    line('**kill to merged work**', median('total_s')),
    line('each kill', each('total_s')),
    line('rejoined from', lambda x: ', '.join(sorted({y['entry'] for y in x}))),
  ]
  return ''.join(f'| {" | ".join(x)} |\n' for x in lines)


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--cases', nargs='+', choices=CASES, default=list(CASES))
  parser.add_argument('--kills', type=int, help='per case')
  parser.add_argument('--out', type=pathlib.Path, help='a JSON line per kill')
  parser.add_argument('--page', type=pathlib.Path, default=HERE / 'rejoin.md')
  args, flags = parser.parse_known_args()  # The rest goes to `train`.
  rows = []
  for name in args.cases:
    case = CASES[name]._replace(flags=(*CASES[name].flags, *flags))
    label = {'case': name, 'commit': results.commit()}
    with training(ROOT, case) as run:
      for incarnation in range(1, (args.kills or case.kills) + 1):
        rows.append(label | run.kill(incarnation, case.merges))
        print(json.dumps(rows[-1]), flush=True)
  if args.out:
    args.out.write_text(''.join(json.dumps(row) + '\n' for row in rows))
    before, _, after = args.page.read_text().split(MARKER)
    args.page.write_text(f'{before}{MARKER}\n\n{table(rows)}\n{MARKER}{after}')
  print(table(rows))


if __name__ == '__main__':
  main()
