"""The benchmark: its verdicts, its limits, and its fit to the devices."""

import contextlib
import dataclasses
import io
import json
import subprocess
import sys
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import jax
import jax.numpy as jnp
import pytest

from diloco_jax import config as config_lib
from diloco_jax import errors
from diloco_jax import main
from diloco_jax.cli.benchmarking import comparison
from diloco_jax.cli.benchmarking import results
from diloco_jax.cli.benchmarking import supervisor
from diloco_jax.cli.benchmarking import timing
from diloco_jax.cli.benchmarking import workload
from diloco_jax.config import files
from diloco_jax.models import attention
from diloco_jax.planner import fitting
from diloco_jax.planner import footprint
from diloco_jax.training import sharding

SPLASH = {
  'model.attention': 'splash',
  'model.width': 64,
  'model.heads': 1,
  'data.sequence': 128,
}
SETUP = results.Setup(
  device_kind='TPU v5 lite',
  devices=1,
  processes=1,
  peak_flops_per_s=197e12,
  adjusted=[],
  attention='splash',
  attention_reason='a test',
  step_tokens=1,
)
TIMED = results.Timing(status=results.OK, tokens_per_s=1234.0, mfu=0.5)
AGREES = results.Comparison(
  status=results.OK, agrees=True, loss_tolerance=1.0, gradient_tolerance=1.0
)


def resolve(name='tiny', settings=()):
  config, _ = files.load(name)
  config.update_from_flattened_dict(dict(settings))
  return config_lib.resolve(config)


class FittingTest(parameterized.TestCase):
  @parameterized.parameters(
    ('lm_1b', 16, (), {}),
    ('lm_1b', 4, (), {'mesh.fsdp': 4, 'data.batch': 32}),
    ('lm_1b', 32, (), {'mesh.data': 2, 'data.batch': 256}),
    ('lm_1b', 4, ('data.batch',), {'mesh.fsdp': 4}),
    ('lm_1b', 4, ('mesh.fsdp',), {}),
    ('tiny', 2, (), {}),
  )
  def test_adjustments(self, name, devices, given, wanted):
    found = fitting.adjustments(resolve(name), devices, 1, given)
    self.assertEqual(found, wanted)

  @parameterized.parameters('lm_1b', 'lm_12b', 'lm_moe', 'resnet18')
  def test_the_large_configs_divide_on_any_machine(self, name):
    run = resolve(name)
    for devices in (1, 4, 6, 8):
      own = fitting.replace(run, fitting.adjustments(run, devices, 1, ()))
      mesh = sharding.make_mesh(own.mesh, devices)
      sharding.check_batch(own.data.batch, own.inner.accumulate, mesh)


class ComparisonTest(absltest.TestCase):
  @pytest.mark.integration
  def test_a_kernel_without_its_causal_mask_disagrees(self):
    def unmasked(q, k, v, *args, **kwargs):
      return attention.plain(q, k, v, None)

    with mock.patch.object(attention, '_splash', unmasked):
      found = comparison.compare(workload.make(resolve(settings=SPLASH)))
    self.assertFalse(found.agrees)
    self.assertGreater(found.gradient_error, comparison.ROUNDED.gradient)

  def test_a_small_tensor_counts_unless_it_is_noise(self):
    wanted = {'large': jnp.ones(4), 'small': jnp.full(4, 0.01), 'zero': 1e-9}
    grads = wanted | {'small': jnp.full(4, 0.02), 'zero': -1e-9}
    found = comparison.gradient_errors(grads, wanted)
    self.assertAlmostEqual(found['small'], 1, places=5)
    self.assertLess(found['zero'], 1e-5)

  def test_the_sequence_is_halved_until_it_fits(self):
    work = workload.make(resolve(settings=SPLASH | {'data.sequence': 640}))
    error = jax.errors.JaxRuntimeError('RESOURCE_EXHAUSTED: no room\nmore')
    with mock.patch.object(comparison, '_compare', side_effect=error) as tried:
      found = comparison.compare(work)
    lengths = [x.args[1].task.data.sequence for x in tried.call_args_list]
    self.assertEqual(lengths, [640, 256, 128])
    self.assertEqual(found.status, results.OUT_OF_MEMORY)


class TimingTest(absltest.TestCase):
  @pytest.mark.integration
  def test_a_part_reads_no_files_and_reports_consistent_figures(self):
    words = [
      '--config=tiny', '--part=chosen', '--config.mesh.peak_tflops=1',
      '--config.data.path=/nowhere', '--config.data.mask_documents',
    ]  # fmt: skip
    with contextlib.redirect_stdout(io.StringIO()) as out:
      self.assertEqual(main.main(['', 'benchmark', *words]), 0)
    found = results.Results()
    for line in out.getvalue().splitlines():
      found.read(line)
    step = found.chosen
    self.assertTrue(found.passed)
    self.assertAlmostEqual(step.tokens_per_s * step.step_time_s, 32)
    weights = 4 * 16**2 + 3 * 16 * resolve().model.mlp_width + 16 * 256
    per_token = 6 * weights + 12 * 16 * 16
    self.assertAlmostEqual(step.mfu * 1e12 / step.tokens_per_s, per_token)
    text = '\n'.join(results.lines(found))
    self.assertIn('say nothing about an accelerator', text)
    self.assertIn('nothing was compared', text)
    self.assertNotIn('PASSED', text)

  def test_a_step_that_does_not_fit_is_not_run(self):
    work = workload.make(resolve())
    with mock.patch.object(footprint, 'available_bytes', return_value=1000):
      *_, found = timing.measure(work, 1.0)
    self.assertEqual(found.status, results.OUT_OF_MEMORY)
    self.assertGreater(found.compiled_bytes, 1000)
    self.assertIsNone(found.tokens_per_s)

  def test_the_peak_of_an_accelerator_includes_what_is_reserved(self):
    stats = [{'peak_bytes_in_use': 5}]
    stats += [{'peak_bytes_in_use': 2, 'peak_bytes_reserved': 4}, None]
    devices = [mock.Mock(memory_stats=lambda x=x: x) for x in stats]
    with (
      mock.patch.object(jax, 'default_backend', return_value='tpu'),
      mock.patch.object(jax, 'local_devices', return_value=devices),
    ):
      self.assertEqual(timing.peak_bytes(), 6)

  def test_images_are_synthetic_too(self):
    settings = {'model.depth': 10, 'data.path': '/nowhere'}
    work = workload.make(resolve('resnet18_digits', settings))
    params, state = jax.eval_shape(work.task.init, jax.random.key(0))
    loss, _ = jax.eval_shape(
      work.trainer.model.loss, params, state, work.batch, None
    )
    self.assertEqual(loss.shape, ())
    self.assertIsNone(work.attention)

  def test_a_rank_needs_several_processes(self):
    for flag in ('--rank=1', '--coordinator=127.0.0.1:1'):
      with contextlib.redirect_stderr(io.StringIO()) as err:
        words = ['--config=tiny', '--part=chosen', flag]
        self.assertEqual(main.main(['', 'benchmark', *words]), 2)
      self.assertIn('--config.mesh.processes=N', err.getvalue())


class SupervisorTest(parameterized.TestCase):
  def supervise(self, setup=SETUP, **parts):
    """Each part is a record to print, or a shell command."""
    parts = {'chosen': TIMED, 'comparison': AGREES, 'plain': TIMED} | parts
    script = f"echo noise; echo '{results.encode('setup', setup)}'; case $1 in"
    for name, x in parts.items():
      action = x if isinstance(x, str) else f"echo '{results.encode(name, x)}'"
      script += f' --part={name}) {action};;'
    return supervisor.run(['sh', '-c', f'{script} esac', 'sh'], 600)

  @parameterized.parameters(
    ({}, True, '1,234'),
    ({'plain': results.Timing(status='out_of_memory')}, True, 'out of memory'),
    ({'chosen': results.Timing(status='out_of_memory')}, False, 'model.depth'),
    ({'comparison': dataclasses.replace(AGREES, agrees=False)}, False, 'NOT'),
    ({'comparison': 'exit 2'}, False, 'ended with code 2'),
    ({'plain': 'kill -9 $$'}, False, 'killed'),
  )
  def test_the_verdict(self, parts, passed, text):
    found = self.supervise(**parts)
    self.assertIs(json.loads(results.as_json(found))['passed'], passed)
    self.assertIn(text, '\n'.join(results.lines(found)))

  def test_without_a_kernel_only_one_part_runs(self):
    found = self.supervise(dataclasses.replace(SETUP, attention=None))
    self.assertTrue(found.passed)
    self.assertEqual((found.comparison, found.plain), (None, None))

  def test_bad_input_is_passed_on(self):
    with self.assertRaises(errors.UserError):
      self.supervise(chosen='exit 2')

  def test_a_part_that_hangs_is_stopped(self):
    found = supervisor.run(['sh', '-c', 'exec sleep 600'], 0.2)
    self.assertEqual(found.chosen.status, results.TIMED_OUT)
    self.assertIn('mesh.processes', found.chosen.detail)
    self.assertFalse(found.passed)


@pytest.mark.slow
@pytest.mark.untimed
def test_the_whole_command_with_the_interpreted_tpu_kernel():
  flags = [f'--config.{path}={x}' for path, x in SPLASH.items()]
  command = [sys.executable, '-m', 'diloco_jax', 'benchmark', '--config=tiny']
  command += [*flags, '--json', '--time_limit_s=3600']
  done = subprocess.run(command, stdout=subprocess.PIPE, check=True)
  found = json.loads(done.stdout)
  assert found['setup']['attention'] == 'splash'
  assert found['comparison']['agrees']
  assert found['comparison']['gradient_error'] > 0  # Two programs have run.
  for part in ('chosen', 'plain'):
    assert found[part]['tokens_per_s'] > 0
    assert found[part]['compiled_bytes'] > 0


if __name__ == '__main__':
  absltest.main()
