"""Which process of a run sees which accelerator of its machine."""

import json
import os
import pathlib
import subprocess
import sys
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import pytest

from diloco_jax import config as config_lib
from diloco_jax import errors
from diloco_jax.host import accelerators
from diloco_jax.runs import assembly
from diloco_jax.runtimes.processes import gpu_host
from diloco_jax.runtimes.processes import hosts
from tests.cli import train_test


class AcceleratorsTest(parameterized.TestCase):
  def setUp(self):
    super().setUp()
    self.dev = pathlib.Path(self.create_tempdir().full_path)
    for name in ('nvidia0', 'nvidia10', 'nvidia2', 'nvidiactl', 'null'):
      (self.dev / name).touch()
    self.enter_context(mock.patch.dict(os.environ))
    os.environ.pop('JAX_PLATFORMS', None)
    os.environ.pop('CUDA_VISIBLE_DEVICES', None)
    self.packages = ['jax_cuda13_plugin', 'libtpu']
    self.enter_context(
      mock.patch.object(
        accelerators.importlib.util,
        'find_spec',
        lambda name: name if name in self.packages else None,
      )
    )

  def test_gpus_are_those_that_jax_would_use(self):
    self.assertEqual(accelerators.gpus(self.dev), ('0', '1', '2'))
    os.environ['CUDA_VISIBLE_DEVICES'] = '3,GPU-a1'
    self.assertEqual(accelerators.gpus(self.dev), ('3', 'GPU-a1'))
    os.environ['JAX_PLATFORMS'] = 'cpu'
    self.assertEqual(accelerators.gpus(self.dev), ())
    os.environ['JAX_PLATFORMS'] = 'gpu'
    self.assertEqual(accelerators.gpus(self.dev), ('3', 'GPU-a1'))
    os.environ['JAX_PLATFORMS'] = 'cuda,cpu'
    self.packages.clear()
    self.assertEqual(accelerators.gpus(self.dev), ())

  def test_processes_cannot_share_the_tpus_of_a_host(self):
    accelerators.check_tpus(self.dev)
    (self.dev / 'accel0').touch()
    with self.assertRaisesRegex(errors.UserError, 'runtime=threads'):
      accelerators.check_tpus(self.dev)
    os.environ['JAX_PLATFORMS'] = 'cpu'
    accelerators.check_tpus(self.dev)

  @parameterized.parameters(
    (8, 4, 1, ['0,1', '2,3', '4,5', '6,7'], None),
    (5, 2, 2, ['0', '1', '2', '3'], None),
    (2, 4, 1, ['0', '1', '0', '1'], '0.450'),
  )
  def test_islands_have_equal_parts(self, count, islands, ranks, parts, memory):
    config = config_lib.default_config()
    config.islands = islands
    config.mesh.processes = ranks
    host = gpu_host.GpuHost(
      tuple(map(str, range(count))), config_lib.resolve(config)
    )
    seen = []
    for island in range(islands):
      for rank in range(ranks):
        order = hosts.Order('island', island, rank, (), self.dev / 'log', {})
        told = host.environment(order)
        seen.append(told['CUDA_VISIBLE_DEVICES'])
        self.assertEqual(told.get('XLA_PYTHON_CLIENT_MEM_FRACTION'), memory)
    self.assertEqual(seen, parts)
    order = hosts.Order('syncer', 0, 0, (), self.dev / 'log', {})
    self.assertEqual(host.environment(order), {'JAX_PLATFORMS': 'cpu'})


@pytest.mark.parametrize(
  ('listed', 'jobs', 'fraction'),
  [
    ('140000, 143771', 2, '0.450'),
    ('35000, 143771', 2, '0.115'),  # A notebook holds three quarters.
    ('15000, 15360', 8, '0.061'),  # Each CUDA context needs its part.
    ('[N/A], [N/A]', 2, '0.450'),
  ],
)
def test_jobs_divide_the_free_memory(monkeypatch, listed, jobs, fraction):
  monkeypatch.setattr(accelerators, 'gpus', lambda: ('0',))
  monkeypatch.setattr(subprocess, 'check_output', lambda *_, **__: listed)
  assert accelerators.job_environments(jobs) == jobs * [
    {'CUDA_VISIBLE_DEVICES': '0', 'XLA_PYTHON_CLIENT_MEM_FRACTION': fraction}
  ]


def test_a_full_gpu_does_not_limit_the_jobs_of_another(monkeypatch):
  memory = {'0': (2000, 80000), '1': (80000, 80000)}
  monkeypatch.setattr(accelerators, 'gpus', lambda: ('0', '1'))
  monkeypatch.setattr(
    accelerators, 'gpu_memory', lambda x: accelerators.Memory(*memory[x])
  )
  assert accelerators.job_environments(2)[1] == {'CUDA_VISIBLE_DEVICES': '1'}


class GangTest(absltest.TestCase):
  def test_processes_of_an_island_do_not_share_a_gpu(self):
    config = config_lib.default_config()
    config.islands, config.mesh.processes = 2, 2
    run = config_lib.resolve(config)
    task = assembly.make_task(run)
    for gpus, fits in ((4, True), (2, False)):
      host = gpu_host.GpuHost(tuple(map(str, range(gpus))), run)
      if fits:
        assembly.check_gangs(run, task, host.devices_each)
        continue
      with self.assertRaisesRegex(errors.UserError, 'mesh.processes'):
        assembly.check_gangs(run, task, host.devices_each)


# `train`, on a machine that says it has two GPUs; JAX finds none.
PRETENDING = """
import sys
from diloco_jax import main
from diloco_jax.host import accelerators
accelerators.gpus = lambda *_: ('0', '1')
sys.exit(main.main(sys.argv))
"""


class TrainTest(absltest.TestCase):
  @pytest.mark.slow
  @pytest.mark.extended
  def test_a_long_final_evaluation_runs_on_the_gpus_or_else_on_the_cpu(self):
    workdir = pathlib.Path(self.create_tempdir().full_path) / 'run'
    # Only the evaluator is made to require GPUs, which then fail to start.
    script = PRETENDING.replace(
      'sys.exit',
      """from diloco_jax.runtimes.processes import gpu_host
from diloco_jax.runtimes.processes import runtime
runtime.LONG_EVALUATION_FLOPS = 0
real = gpu_host.GpuHost.environment
gpu_host.GpuHost.environment = lambda self, order: {
  **real(self, order), 'JAX_PLATFORMS': 'cuda,cpu' if order.on_island else 'cpu'
}
sys.exit""",
    )
    words = '--config=tiny', '--config.launch.runtime=processes'
    done = subprocess.run(
      [sys.executable, '-c', script, 'train', f'--workdir={workdir}', *words,
       '--config.metrics.final_eval_tokens=64'],
      capture_output=True, text=True, check=False,
    )  # fmt: skip
    self.assertEqual(done.returncode, 0, done.stderr)
    self.assertRegex(done.stderr, '(?s)none that JAX can use.*using the CPU')
    table = json.loads((workdir / 'processes.json').read_text())
    exits = [x['exit'] for x in table if x['role'] == 'evaluator']
    self.assertEqual(exits, ['stopped', '2', '0'])
    rows = (workdir / 'metrics' / 'evaluator.jsonl').read_text().splitlines()
    self.assertTrue(json.loads(rows[-1])['final'])

  @pytest.mark.slow
  def test_a_run_whose_islands_have_the_gpus(self):
    """All but the computing: launcher and syncer leave them alone."""
    workdir = pathlib.Path(self.create_tempdir().full_path) / 'run'
    words = train_test.command(workdir, *train_test.FLAGS, '--config.islands=2')
    done = subprocess.run(
      [sys.executable, '-c', PRETENDING, *words[3:]],
      cwd=train_test.ROOT, capture_output=True, text=True, check=False,
    )  # fmt: skip
    self.assertEqual(done.returncode, 0, done.stderr)
    summary = json.loads((workdir / 'summary.json').read_text())
    self.assertEqual(summary['status'], 'ok')
    self.assertIsNotNone(summary['eval_loss'])
    table = json.loads((workdir / 'processes.json').read_text())
    self.assertEqual(
      sorted((x['role'], x['exit']) for x in table),
      [('evaluator', '0'), ('island', '0'), ('island', '0'), ('syncer', '0')],
    )


if __name__ == '__main__':
  absltest.main()
