"""Plans: their figures by hand, and the real compiler where it is installed."""

import contextlib
import io
import json
import pathlib
import tempfile
from unittest import mock

from absl.testing import absltest
import jax
import jax.numpy as jnp
import pytest

from diloco_jax import config as config_lib
from diloco_jax import errors
from diloco_jax import main
from diloco_jax.planner import estimate
from diloco_jax.planner import footprint
from diloco_jax.planner import report
from diloco_jax.runs import assembly
from diloco_jax.runs.memory import device_memory
from diloco_jax.training import topologies
from diloco_jax.training import tpu_compiler


def resolve(**paths):
  config = config_lib.default_config()
  config.model.width = 64
  config.data.batch = 16
  config.data.sequence = 32
  config.sync.fragments = 4
  config.update_from_flattened_dict(
    {path.replace('__', '.'): value for path, value in paths.items()}
  )
  return config_lib.resolve(config)


def make_plan(**paths):
  run = resolve(mesh__topology='v5e:4x4', mesh__fsdp=16, **paths)
  return estimate.make_plan(run, estimate.make_island(run, 16))


class OperationsTest(absltest.TestCase):
  def test_products_in_loops_and_branches(self):
    def f(x, w):
      y, _ = jax.lax.scan(lambda y, _: (jax.checkpoint(jnp.dot)(y, w), None),
                          x, None, length=5)  # fmt: skip
      return jax.lax.cond(y[0, 0] > 0, lambda: y @ w, lambda: y)

    jaxpr = jax.make_jaxpr(f)(jnp.ones((2, 3)), jnp.ones((3, 3)))
    self.assertEqual(estimate.flops(jaxpr.jaxpr), 6 * 2 * 2 * 3 * 3)

  def test_a_convolution_and_its_gradients(self):
    x, kernel = jnp.ones((2, 8, 8, 3)), jnp.ones((3, 3, 3, 5))

    def f(x, kernel):
      return jax.lax.conv_general_dilated(
        x, kernel, (2, 2), 'SAME', dimension_numbers=('NHWC', 'HWIO', 'NHWC')
      ).sum()

    once = 2 * (2 * 4 * 4 * 5) * (3 * 3 * 3)
    forward = jax.make_jaxpr(f)(x, kernel)
    self.assertEqual(estimate.flops(forward.jaxpr), once)
    both = jax.make_jaxpr(jax.grad(f, (0, 1)))(x, kernel)
    self.assertEqual(estimate.flops(both.jaxpr), 3 * once)


class PlanTest(absltest.TestCase):
  def test_figures_are_those_by_hand(self):
    plan = make_plan(sync__upload='bf16')
    size = 2 * 256 * 64 + 2 * (4 * 64**2 + 3 * 64 * 176 + 2 * 64) + 64
    self.assertEqual(plan.parameters, size)
    self.assertEqual((plan.chips, plan.step_tokens), (16, 16 * 32))
    norms = 5 * 64  # whole on every chip
    here = (size - norms) // 16 + norms
    self.assertEqual(plan.chip['parameters'], 4 * here)
    self.assertEqual(plan.chip['optimizer'], 8 * here + 4)  # and its count
    self.assertEqual(plan.host['anchors'], 4 * size)
    self.assertEqual(plan.syncer['parameters'], 4 * size)
    self.assertEqual((plan.upload, plan.download), (2 * size, 4 * size))
    # Six for each parameter of a matrix and token, and the attention.
    matrices = size - norms - 256 * 64
    attention = 2 * 3 * 4 * 32 * 64
    self.assertEqual(plan.step_flops, 512 * (6 * matrices + attention))
    peak = 16 * topologies.CHIPS['v5e'].flops_per_s
    self.assertAlmostEqual(
      plan.step_s, plan.step_flops / peak / estimate.UTILISATION
    )

  def test_what_is_offloaded_is_in_the_host_and_not_on_the_chip(self):
    settings = {'sync__overlap': 3, 'model__vocab': 2**12}
    here, there = (
      make_plan(mesh__offload=x, **settings) for x in (False, True)
    )
    anchors = device_memory.ANCHORS
    self.assertEqual(here.chip, there.chip | {anchors: here.anchors})
    self.assertNotIn(anchors, there.chip)
    self.assertGreater(16 * here.anchors, 4 * here.parameters)
    self.assertEqual(
      sum(there.host.values()) - sum(here.host.values()),
      16 * here.anchors - here.host['anchors'],
    )

  @pytest.mark.integration
  def test_the_link_that_a_plan_asks_for_is_enough(self):
    for overlap in (1, 2, 5):
      plan = make_plan(sync__overlap=overlap)
      link = plan.link_bits_per_s
      self.assertLessEqual(plan.overlap_for(link * 1.001), overlap)
      # Half of it is too slow, or asks for more.
      less = plan.overlap_for(link * 0.5)
      self.assertTrue(less is None or less > overlap)
    self.assertIsNone(plan.overlap_for(1.0))

  def test_a_slice_that_does_not_exist(self):
    with self.assertRaises(errors.UserError) as caught:
      resolve(mesh__topology='v5e:4x5')
    (problem,) = caught.exception.problems
    self.assertEqual(problem.where, 'mesh.topology')
    for name in topologies.NAMES:
      self.assertIn(name, problem.expected)

  def test_a_mesh_that_does_not_fit_the_slice(self):
    run = resolve(mesh__topology='v5e:4x4', mesh__fsdp=5, data__batch=15)
    with self.assertRaisesRegex(errors.UserError, '16 devices'):
      estimate.make_island(run, 16)


class ReportTest(absltest.TestCase):
  def verdict(self, compiled, **paths):
    plan = make_plan(**paths)
    text = '\n'.join(report.lines(plan, compiled))
    self.assertEqual('DOES NOT FIT' in text, not report.fits(plan, compiled))
    return report.fits(plan, compiled)

  @pytest.mark.integration
  def test_what_does_not_fit_is_told(self):
    step = tpu_compiler.Compiled(2**30, 2**29, 1e12, 1e9)
    self.assertTrue(self.verdict(step))
    self.assertFalse(self.verdict(step._replace(bytes=2**34)))
    self.assertFalse(self.verdict(step._replace(too_large='Used 20G of 16G')))
    # Without a compiler only what is certain counts.
    self.assertTrue(self.verdict(None))
    self.assertFalse(self.verdict(None, model__vocab=2**29))


class JsonTest(absltest.TestCase):
  def test_temporary_bytes_or_the_reason(self):
    plan = make_plan()
    step = tpu_compiler.Compiled(2**30, 2**29, 1e12, 1e9)
    for compiled, size, reason, fits in (
      (step, 2**29, None, True),
      (step._replace(too_large='Used 20G'), None, 'Used 20G', False),
      (None, None, mock.ANY, True),
    ):
      found = json.loads(report.as_json(plan, compiled))
      keys = ('temporary_bytes', 'not_compiled', 'fits')
      self.assertEqual([found[x] for x in keys], [size, reason, fits])
    self.assertIn('[tpu]', found['not_compiled'])

  @pytest.mark.integration
  def test_stdout_has_only_json_with_the_kernel_of_the_slice(self):
    folder = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory()))
    (folder / 'noisy.py').write_text(
      'from diloco_jax.config.builtin.tiny import get_config\nprint("noise")\n'
    )
    words = [
      f'--config={folder}/noisy.py', '--json', '--topology=v5e:2x2',
      '--config.data.batch=4', '--config.data.sequence=128',
      '--config.model.width=128', f'--config.model.vocab={2**24}',
    ]  # fmt: skip
    with (
      mock.patch.object(tpu_compiler, 'is_installed', return_value=False),
      contextlib.redirect_stdout(io.StringIO()) as out,
    ):
      self.assertEqual(main.main(['', 'plan', *words]), 1)
    found = json.loads(out.getvalue())
    self.assertEqual((found['attention'], found['fits']), ('splash', False))


class FootprintTest(absltest.TestCase):
  def peaks(self, accelerators=0, **paths):
    run = resolve(**paths)
    plan = estimate.local_plan(run, assembly.make_task(run), accelerators)
    return plan.parameters, footprint.peaks(plan, temporary_bytes=0)

  def test_each_role_counts_its_copies_of_the_model(self):
    size, plain = self.peaks(
      checkpoint__every_s=0.0, sync__limits__donors_max=0
    )
    _, saving = self.peaks(sync__limits__donors_max=0)
    _, donating = self.peaks()
    # Parameters and both Adam moments; then the moments alone.
    self.assertAlmostEqual((saving.island - plain.island) / size, 12, places=2)
    self.assertAlmostEqual(
      (donating.syncer - saving.syncer) / size, 8, places=2
    )

  def test_a_snapshot_keeps_all_that_the_merges_replace(self):
    large = {'outer__momentum': 0.9, 'sync__download': 'int4'}
    for settings, copies in ({}, 1), (large, 3):
      size, plain = self.peaks(checkpoint__every_s=0.0, **settings)
      _, saving = self.peaks(**settings)
      added = (saving.syncer - plain.syncer) / size
      self.assertAlmostEqual(added, 4 * copies, places=2)

  def test_the_compiled_merges_grow_with_the_islands(self):
    size, few = self.peaks(islands=10)
    _, many = self.peaks(islands=100)
    # Contributions explain less than two copies of the model for each island.
    self.assertGreater(many.syncer - few.syncer, 90 * (8 * size + 2**20))

  def test_what_is_on_an_accelerator_is_not_resident(self):
    size, on_cpu = self.peaks()
    _, on_gpu = self.peaks(accelerators=1)
    self.assertGreater(on_cpu.island - on_gpu.island, 12 * size)

  def test_a_kernel_of_the_accelerators_is_not_needed_here(self):
    _, peaks = self.peaks(accelerators=1, model__attention='cudnn')
    self.assertEqual(peaks, self.peaks(accelerators=1)[1])

  @pytest.mark.integration
  def test_a_run_that_does_not_fit_gets_a_warning(self):
    def warning(**paths):
      run = resolve(**paths)
      with mock.patch.object(
        footprint, 'available_bytes', return_value=16 << 30
      ):
        return footprint.warning(run, assembly.make_task(run), 0)

    self.assertEqual(warning(), '')
    self.assertIn('16.0 GiB are available', warning(model__width=4096))
    self.assertIn('GiB of memory', warning(data__sequence=4096))


class CommandTest(absltest.TestCase):
  def text(self, **paths):
    plan, compiled = estimate.compiled_plan(resolve(**paths))
    text = '\n'.join(report.lines(plan, compiled))
    return report.fits(plan, compiled), text

  @pytest.mark.integration
  def test_for_this_machine(self):
    fits, text = self.text(model__depth=1, sync__fragments=1)
    self.assertTrue(fits)
    self.assertIn('of this machine', text)
    self.assertRegex(text, r'evaluator, [\d.e+]+ bytes per parameter')
    self.assertIn('only while a step runs', text)

  @absltest.skipUnless(tpu_compiler.is_installed(), 'needs the extra tpu')
  def test_the_tpu_compiler(self):
    for name in topologies.NAMES:
      found = len(tpu_compiler.devices(name))
      self.assertEqual(found, topologies.find(name).chips, name)
    fits, text = self.text(mesh__topology='v5e:2x2', mesh__fsdp=4)
    self.assertTrue(fits)
    self.assertIn('it fits', text)
    large = {'data__batch': 2**15, 'data__sequence': 128, 'model__width': 512}
    fits, text = self.text(mesh__topology='v5e:2x2', **large)
    self.assertFalse(fits)
    self.assertIn('DOES NOT FIT', text)


if __name__ == '__main__':
  absltest.main()
