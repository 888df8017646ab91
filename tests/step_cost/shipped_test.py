"""Guards the FLOPs and the traffic of the shipped steps, with two layers each."""

import json
import pathlib

import pytest

from diloco_jax.planner import gpu_compiler
from experiments.benchmarks.step_cost import table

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


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.skipif(
  not gpu_compiler.is_installed(), reason='needs the extra cuda'
)
@pytest.mark.parametrize('row', LIMITS)
def test_the_gpu_compiler_wastes_no_more(row):
  small = 'model.depth=2 model.vocab=256 sync.fragments=2'
  counts = table.count(f'{table.ROWS[row]} {small}')
  assert counts['host_waits'] == 0
  for name, limit in LIMITS[row].items():
    assert counts[name] <= limit, name


def test_the_published_table_has_the_stored_counts():
  text = pathlib.Path(table.__file__).with_name('README.md').read_text('utf-8')
  results = json.loads(table.RESULTS.read_text('utf-8'))
  assert results.keys() == table.ROWS.keys()
  for x in results.values():
    assert (
      f'| {x["flops_ratio"]:.2f} | {x["sent_gb"]:.1f} | {x["memory_traffic_gb"]:.0f} '
      f'| {x["held_gib"]} | {x["ceiling"]:.1%} | {x["compile_cpu_s"]} |'
    ) in text
