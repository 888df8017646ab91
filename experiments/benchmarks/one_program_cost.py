"""Compares the CPU time of `launch.runtime=one_program` with its alternatives.

  python -m experiments.benchmarks.one_program_cost ../release

The argument is a checkout of version 0.4.0. Both sides of a comparison run at the
same time on one core, so that other load affects them equally. It needs Linux.
"""

from concurrent import futures
import json
import os
import pathlib
import subprocess
import sys
import tempfile

import psutil

ROOT = pathlib.Path(__file__).resolve().parents[2]
FIRST, LAST = 100, 400  # The script prints these steps.


def start(
  root: pathlib.Path, command: str, folder: str, islands: int
) -> subprocess.Popen[str]:
  flags = (
    '--config=experiments/configs/study.py', f'--workdir={folder}/run',
    f'--config.islands={islands}', f'--config.data.batch={32 // islands}',
  )  # fmt: skip
  return subprocess.Popen(
    [sys.executable, *command.split(), *flags],
    cwd=root,
    env=os.environ | {'PYTHONPATH': str(root), 'JAX_PLATFORMS': 'cpu'},
    stdout=subprocess.PIPE,
    stderr=subprocess.DEVNULL,
    text=True,
  )


def step_ms(root: pathlib.Path, islands: int) -> float:
  """Returns the CPU time of a step, with its batches and its logging."""
  with (
    tempfile.TemporaryDirectory() as folder,
    start(root, 'experiments/one_program.py', folder, islands) as child,
  ):
    seconds = []
    for step in FIRST, LAST:
      next(x for x in child.stdout if x.startswith(f'step {step}:'))
      times = psutil.Process(child.pid).cpu_times()
      seconds.append(times.user + times.system)
    child.kill()
  return round(1000 * (seconds[1] - seconds[0]) / (LAST - FIRST), 2)


def sweep_s(runtime: str) -> float:
  """Returns the CPU time of a sweep of two runs, from its start to its exit."""
  command = f'-m diloco_jax sweep --grid=inner.lr=0.006,0.012 --baseline=false --config.launch.runtime={runtime}'
  with (
    tempfile.TemporaryDirectory() as folder,
    start(ROOT, command, folder, 16) as child,
  ):
    print(child.stdout.read(), file=sys.stderr)
    _, status, usage = os.wait4(child.pid, 0)
  if status:
    raise RuntimeError(f'the sweep with {runtime} has failed')
  return round(usage.ru_utime + usage.ru_stime, 1)


def main() -> None:
  roots = ROOT, pathlib.Path(sys.argv[1]).resolve()
  os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
  with futures.ThreadPoolExecutor() as pool:
    for islands in 4, 16:
      now, before = pool.map(step_ms, roots, [islands] * 2)
      print(
        json.dumps(
          {'islands': islands, 'step_ms': now, 'script_step_ms': before}
        ),
        flush=True,
      )
    program, virtual = pool.map(sweep_s, ('one_program', 'virtual'))
    print(
      json.dumps(
        {'islands': 16, 'sweep_s': program, 'virtual_sweep_s': virtual}
      )
    )


if __name__ == '__main__':
  main()
