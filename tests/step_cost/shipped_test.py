"""Guards the FLOPs and the traffic of the shipped steps, with two layers each."""

import json
import os
import pathlib
import subprocess
import sys

import pytest

from diloco_jax.planner import gpu_compiler
from experiments.benchmarks.step_cost import cost

ROWS = {
  'pretrain': 'pretrain_1b_gpu',
  'pretrain_one_program': (
    'pretrain_1b_gpu launch.runtime=one_program mesh.topology=h100:32 mesh.fsdp=8'
  ),
  'moe': 'lm_moe mesh.topology=h100:64',
}
# These shorten the generation of kernels, and do not change the counts.
QUICK = '--xla_backend_optimization_level=0 --xla_gpu_disable_gpuasm_optimizations=true'
# The limits are about 5% above the counts. Muon without whole matrices sends three
# times as much, and so do experts that gather the batch.
LIMITS = {
  'pretrain': {'flops_ratio': 1.1, 'sent_gb': 0.5, 'memory_traffic_gb': 48.5},
  'pretrain_one_program': {
    'flops_ratio': 1.1,
    'sent_gb': 0.5,
    'memory_traffic_gb': 49.5,
  },
  'moe': {'flops_ratio': 1.6, 'sent_gb': 4.0, 'memory_traffic_gb': 29.5},
}


def count(arguments):
  """Returns the counts of one step, which a new process compiles."""
  command = [sys.executable, '-m', 'experiments.benchmarks.step_cost.run']
  found = json.loads(
    subprocess.check_output(
      [*command, '--json', *arguments.split()],
      cwd=pathlib.Path(__file__).parents[2],
      env=os.environ
      | {'XLA_FLAGS': QUICK, 'JAX_ENABLE_COMPILATION_CACHE': '0'},
    )
  )
  return {
    'flops_ratio': cost.total(found, 'flops') / found['model_flops'],
    'sent_gb': cost.total(found, 'sent') / 1e9,
    'memory_traffic_gb': cost.total(found, 'memory') / 1e9,
    'host_waits': found['count'].get('host waits', 0),
  }


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.skipif(
  not gpu_compiler.is_installed(), reason='needs the extra cuda'
)
@pytest.mark.parametrize('row', LIMITS)
def test_the_gpu_compiler_wastes_no_more(row):
  small = 'model.depth=2 model.vocab=256 sync.fragments=2'
  counts = count(f'{ROWS[row]} {small}')
  assert counts['host_waits'] == 0
  for name, limit in LIMITS[row].items():
    assert counts[name] <= limit, name
