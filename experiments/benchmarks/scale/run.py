"""Trains at 99 M parameters with one kill, and measures memory and pacing.

  python experiments/benchmarks/scale/run.py --workdir=runs/scale

Any further `--config.KEY=VALUE` flags go to `train`. It needs Linux, two idle
cores and about 12 GiB of memory.
"""

import argparse
import contextlib
import json
import os
import pathlib
import signal
import statistics
import subprocess
import sys
import time

HERE = pathlib.Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[2]))

from diloco_jax.config import serialization  # noqa: E402
from diloco_jax.planner import estimate  # noqa: E402
from diloco_jax.planner import footprint  # noqa: E402
from diloco_jax.run_dir import RunDir  # noqa: E402
from diloco_jax.telemetry import process_table  # noqa: E402
from diloco_jax.telemetry.analysis import reader  # noqa: E402
from diloco_jax.telemetry.event_log import tape  # noqa: E402
from experiments import results  # noqa: E402


def peak_resident_bytes(pid: int) -> int:
  """Returns the high-water mark of a process, or 0 if it has ended."""
  with contextlib.suppress(OSError):
    for line in pathlib.Path(f'/proc/{pid}/status').read_text().splitlines():
      if line.startswith('VmHWM:'):
        return 1024 * int(line.split()[1])
  return 0


def train(workdir: pathlib.Path, flags: list[str], kill_at: int) -> dict:
  """Runs `train`, kills island 1 once, and returns the peak bytes by role."""
  command = [sys.executable, '-m', 'diloco_jax', 'train']
  peaks, killed = {}, False
  with subprocess.Popen([*command, f'--workdir={workdir}', *flags]) as launcher:
    while launcher.poll() is None:
      time.sleep(0.25)
      table = RunDir(workdir).processes
      for row in process_table.read_processes(table) if table.exists() else ():
        if row['ended_s'] is not None:
          continue
        role, pid = row['role'], row['pid']
        peaks[role] = max(peaks.get(role, 0), peak_resident_bytes(pid))
        if (role, row['index']) == ('island', 1) and not killed:
          metrics = workdir / 'metrics' / 'island_1.jsonl'
          steps = reader.read_rows(metrics) if metrics.exists() else []
          if killed := bool(steps) and steps[-1]['step'] >= kill_at:
            os.kill(pid, signal.SIGKILL)
  if launcher.returncode:
    sys.exit(launcher.returncode)
  return peaks


def contributions_while_all_live(workdir: pathlib.Path, faults: list) -> float:
  """Returns the mean size of the merges that no outage overlaps."""
  lines = tape.read_tape(RunDir(workdir).syncer_tape, events=False)
  opened = {
    tuple(x['round']): x['t_s'] for x in lines if x['kind'] == 'round_opened'
  }
  outages = [
    (x['t_s'], x['t_s'] + (x['back_s'] or float('inf'))) for x in faults
  ]
  return statistics.mean(
    len(x['inputs'])
    for x in lines
    if x['kind'] == 'merge'
    and not any(
      begin <= x['t_s'] and opened[tuple(x['round'])] <= end
      for begin, end in outages
    )
  )


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--workdir', type=pathlib.Path, required=True)
  parser.add_argument('--config', default=HERE / 'config.py')
  parser.add_argument('--kill_at', type=int, default=20, help='an inner step')
  parser.add_argument('--arm', default='default', help='names the result')
  args, flags = parser.parse_known_args()
  if args.workdir.exists():
    parser.error(f'{args.workdir} exists; name a new directory')
  peaks = train(args.workdir, [f'--config={args.config}', *flags], args.kill_at)

  run = serialization.load(args.workdir)
  summary = json.loads((args.workdir / 'summary.json').read_text())
  plan, step = estimate.compiled_plan(run)
  predicted = footprint.peaks(plan, step.temporary_bytes)._asdict()
  asked = plan.step_tokens * plan.islands * plan.steps
  row = {
    'arm': args.arm,
    'flags': flags,
    'parameters': plan.parameters,
    'peak_bytes_per_parameter': {
      role: round(size / plan.parameters, 1) for role, size in peaks.items()
    },
    'predicted_bytes_per_parameter': {
      role: round(size / plan.parameters, 1) for role, size in predicted.items()
    },
    'tokens_trained_over_asked': round(summary['tokens_trained'] / asked, 3),
    'contributions_per_merge': round(
      contributions_while_all_live(args.workdir, summary['faults']), 2
    ),
    **{x: summary[x] for x in ('status', 'effective_h', 'faults', 'wall_s')},
  }
  print(json.dumps(row, indent=1))
  results.keep(HERE, row, key=('arm',))


if __name__ == '__main__':
  main()
