"""Runs trials in isolation, and searches for the shortest timeouts."""

from collections.abc import Callable, Sequence
import dataclasses
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile

from experiments.benchmarks.peers_lib import analysis
from experiments.benchmarks.peers_lib import isolation
from experiments.benchmarks.peers_lib import spec as spec_lib

ROOT = pathlib.Path(__file__).parents[3]


def _environment(system: str) -> dict[str, str]:
  """Returns the variables of a trial, without the caller's tuning or proxies."""
  kept = ('PATH', 'HOME', 'LANG', 'TMPDIR', 'PYTHONPYCACHEPREFIX')
  variables = {name: os.environ[name] for name in kept if name in os.environ}
  variables |= {
    'PYTHONPATH': str(ROOT),
    'JAX_PLATFORMS': 'cpu',
    'CUDA_VISIBLE_DEVICES': '',
    'OMP_NUM_THREADS': '1',
    'GLOO_SOCKET_IFNAME': 'lo',
    'TORCHFT_USE_OTEL': 'false',
    'OTEL_SDK_DISABLED': 'true',
  }
  if system != spec_lib.DILOCO_JAX:
    # Freed tensors are reused, as on an accelerator. Otherwise page faults make
    # a PyTorch step vary by more than the overhead that is being measured.
    variables['MALLOC_MMAP_THRESHOLD_'] = str(32 << 20)
    variables['MALLOC_TRIM_THRESHOLD_'] = str(1 << 30)
  return variables


def run_trial(spec: spec_lib.Spec) -> analysis.Result:
  """Runs a trial in a new directory inside `spec.folder`, which keeps its logs."""
  prefix = f'{spec.system}_{spec.shape.width}_'
  folder = tempfile.mkdtemp(prefix=prefix, dir=spec.folder)
  spec = dataclasses.replace(spec, folder=folder)
  spec.save()
  command = [sys.executable, '-m', f'{__package__}.trial', folder]
  subprocess.run(
    [*isolation.UNSHARE, *command],
    env=_environment(spec.system),
    cwd=ROOT,
    check=True,
  )
  spec.path('checkpoint.pt').unlink(missing_ok=True)
  for name in ('initial', 'checkpoints'):
    shutil.rmtree(spec.path('run') / name, ignore_errors=True)
  record = json.loads(spec.path('record.json').read_text())
  return analysis.Result(
    system=spec.system,
    size=spec.size,
    timeouts=spec.codec
    or (spec_lib.SHORTEST if spec.timeouts else spec_lib.DEFAULT),
    settings=spec.timeouts,
    failure=record['failure'],
    metrics=analysis.summarize(record, spec.shape),
  )


def first_that_works(
  specs: Sequence[spec_lib.Spec],
  run: Callable[[spec_lib.Spec], analysis.Result] = run_trial,
) -> analysis.Result:
  """Returns the first trial without a failure, or else the last one."""
  rejected: list[dict[str, object]] = []
  for spec in specs:
    result = run(spec)
    result['rejected'] = list(rejected)
    if not result['failure']:
      break
    rejected.append({'settings': spec.timeouts, 'failure': result['failure']})
  return result
