"""Runs with the user's own outer optimizer, merge rule and codec."""

import collections
import dataclasses
import pathlib
import tempfile
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from diloco_jax import algorithm as A
from diloco_jax import config as config_lib
from diloco_jax.chaos import plan
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.runs import assembly
from diloco_jax.runs.method import methods
from diloco_jax.runtimes.virtual import runtime as virtual
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.simulation import reproduction
from diloco_jax.storage import named
from diloco_jax.storage import payloads
from diloco_jax.syncer import inspection
from diloco_jax.syncer.store import Store
from experiments import in_process
from tests.equivalence import toy

START = {'embed': np.zeros(4, np.float32)}


def median(deltas, weights):
  return jax.tree.map(lambda *x: jnp.median(jnp.stack(x), axis=0), *deltas)


class Half:
  def encode(self, x):
    return (x.astype(jnp.float16),)

  def decode(self, arrays, shape):
    return arrays[0].astype(jnp.float32)


class Unscaled(Half):
  def decode(self, arrays, shape):
    return super().decode(arrays, shape) / jnp.max(arrays[0])


class Overflowing(Half):
  def encode(self, x):
    return super().encode(x * 1e12)


def nan_from_the_third_merge(options):
  return optax.sgd(lambda count: jnp.where(count < 2, 1.0, jnp.nan))


def logarithm(deltas, weights):
  return jax.tree.map(jnp.log, deltas[0])


def configured(objects, preset='decoupled_diloco', steps=12, **sync):
  sections = {'outer': {}, 'sync': {'period': 4, 'fragments': 2} | sync}
  for setting, obj in objects.items():
    section, name = setting.split('.')
    sections[section][name] = extensions.register(setting, obj)
  return toy.configured(preset, islands=3, steps=steps, **sections)


def with_a_syncer_crash(calm):
  crash = plan.Fault(7.0, plan.CRASH_SYNCER, plan.SYNCER, 1.0)
  return dataclasses.replace(calm, faults=(crash,))


class MethodsTest(parameterized.TestCase):
  @parameterized.parameters('virtual', 'threads')
  @pytest.mark.integration
  def test_set_to_zero_exports_the_initial_model(self, runtime):
    task = toy.ToyTask()
    objects = {
      'outer.rule': lambda options: optax.set_to_zero(),
      'sync.merge': median,
      'sync.upload': Half,
      'sync.download': Half,
    }
    run = configured(objects, adopt='overwrite', error_feedback=True)
    if runtime == 'threads':
      result = in_process.run_in_threads(task, run, evaluate=False)
    else:
      result = in_process.run_in_virtual_time(
        task, run, evaluate=False, world_of=with_a_syncer_crash
      )
      self.assertIn('recovered', [x['kind'] for x in result.tape])
    start = assembly.start_params(task, run.seed)
    jax.tree.map(np.testing.assert_array_equal, result.params, start)
    # In real time, the last merge can directly follow an overwrite.
    rows = result.history['syncer']
    self.assertGreater(max(x.get('pseudo_gradient_norm', 0) for x in rows), 0)

  @parameterized.product(
    (
      dict(preset='diloco', fragments=1, stop='steps'),
      dict(preset='streaming_diloco', fragments=4, stop='steps'),
      dict(preset='async_diloco', fragments=1, stop='steps'),
      dict(preset='decoupled_diloco', fragments=4, stop='steps'),
      dict(preset='decoupled_diloco', fragments=4, stop='rounds'),
    ),
    steps=(48, 50, 57),
  )
  @pytest.mark.integration
  def test_total_merges_is_what_a_calm_run_makes(self, **settings):
    seen = []

    def rule(options):
      seen.append(options.total_merges)
      return optax.identity()

    run = configured({'outer.rule': rule}, period=12, **settings)
    methods.outer_optimizer(run)
    sizes = (10,) * run.sync.fragments
    protocol = config_lib.protocol_settings(run, sizes, 'f')
    world = World(Scenario(seed=0, settings=protocol), ())
    world.run_to_end()
    merges = collections.Counter(
      x['fragment'] for x in world.tape.lines if x['kind'] == 'merge'
    )
    self.assertEqual(seen, [max(merges.values())])

  def store(self, tx, upload='f32'):
    store = Store(
      A.partition(START, 1), tx, rule=median, islands=8, upload=upload,
      download='f32',
    )  # fmt: skip
    store.seed([START])
    return store

  def test_a_median_sees_only_contributions_with_tokens(self):
    store = self.store(optax.sgd(1.0))
    deltas = [{'embed': np.full(4, x, np.float32)} for x in (1, 0, 2, 90)]
    store.merge(0, deltas, [1.0, 0.0, 1.0, 1.0])
    store.merge(0, deltas[:1], [0.0])
    np.testing.assert_array_equal(store.parameters(START)['embed'], -2.0)

  @parameterized.parameters(
    (in_process.run_in_threads, 'outer.rule', nan_from_the_third_merge),
    (in_process.run_in_virtual_time, 'sync.merge', logarithm),
    (in_process.run_in_virtual_time, 'sync.download', Overflowing),
  )
  @pytest.mark.integration
  def test_nan_during_the_run_is_an_error(self, train, setting, obj):
    workdir = pathlib.Path(self.create_tempdir().full_path)
    run = configured({setting: obj}, 'streaming_diloco', steps=24, overlap=1)
    with self.assertRaisesRegex(UserError, f'^{setting}: got NaN .* fragment'):
      train(toy.ToyTask(), run, workdir, evaluate=False)
    self.assertEmpty(list(workdir.glob('model/*')))

  def test_nan_reaches_no_snapshot_or_export(self):
    store = self.store(A.counted(optax.sgd(np.nan)))
    with self.assertRaisesRegex(UserError, 'sync.merge or outer.rule.* embed'):
      store.merge(0, [START], [1.0])
    self.assertRaises(UserError, store.copies)
    self.assertRaises(UserError, store.parameters, START)

  def test_bad_payloads_are_refused(self):
    def checked(x):
      if x.any():
        raise RuntimeError('corrupt')
      return x.astype(np.float32)

    class Picky(Half):
      def decode(self, arrays, shape):
        like = jax.ShapeDtypeStruct(shape, np.float32)
        return jax.pure_callback(checked, like, arrays[0])

    codec = methods.upload(configured({'sync.upload': Picky}))
    self.assertNotIn('Picky', codec.name)
    store = self.store(optax.sgd(1.0), codec)
    for kind, size, value, reason in (
      (codec.name, 8, 0, ''),
      (codec.name, 7, 0, 'shape'),
      (codec.name, 8, 1, 'shape'),
      ('module:name', 8, 0, 'dtype'),
    ):
      payload = inspection.Payload(kind, (np.full(size, value, np.uint8),))
      self.assertEqual(inspection.inspect(store, 0, payload).reason, reason)

  @parameterized.parameters(None, 0.5)
  def test_replay_reads_empty_and_bf16_states(self, momentum):
    store = self.store(optax.sgd(1.0, momentum, accumulator_dtype=jnp.bfloat16))
    (piece,) = store.copies()
    with tempfile.TemporaryDirectory() as folder:
      keep = payloads.writer(pathlib.Path(folder))
      theta, outer = payloads.of_restart(2)
      keep(theta, [{'embed': np.ones(4, np.float32)}])
      keep(outer, [named.named(piece.outer)])
      reproduction._restart(pathlib.Path(folder), store, 2)
    np.testing.assert_array_equal(store.parameters(START)['embed'], 1.0)

  @parameterized.parameters(
    ('outer.rule', lambda options: 0.7, 'optax.GradientTransformation'),
    ('outer.rule', lambda options: options.rate, 'AttributeError'),
    ('sync.merge', lambda deltas, weights: deltas, 'a list'),
    ('sync.merge', lambda d, w: jax.tree.map(jnp.sum, d[0]), 'float32[]'),
    ('sync.merge', lambda d, w: jax.tree.map(jnp.float16, d[0]), 'float16'),
    ('sync.merge', lambda d, w: {k: x / (len(d) - 1) for k, x in d[0].items()},
     'NaN'),
    ('sync.upload', lambda: 3, 'encode(x)'),
    ('sync.download', Unscaled, 'tensor of zeros'),
  )  # fmt: skip
  def test_a_mistake_is_one_error_before_the_run(self, setting, obj, text):
    run = configured({setting: obj})
    with (
      mock.patch.object(virtual, 'World', side_effect=AssertionError),
      self.assertRaises(UserError) as caught,
    ):
      in_process.run_in_virtual_time(toy.ToyTask(), run)
    (problem,) = caught.exception.problems
    self.assertStartsWith(problem.where, setting)
    self.assertIn(text, str(problem))


if __name__ == '__main__':
  absltest.main()


def _trims_matrices(deltas, weights):
  def one(*x):
    return jnp.stack(x)[1:].mean(0) if x[0].ndim == 2 else x[0]

  return jax.tree.map(one, *deltas)


def _trims_by_name(deltas, weights):
  trimmed = _trims_matrices(deltas, weights)
  return {k: trimmed[k] if k == 'large' else x for k, x in deltas[0].items()}


def _reads_a_name(deltas, weights):
  return {k: x * deltas[0]['large'].mean() for k, x in deltas[0].items()}


def _divides_by_others(deltas, weights):
  others = sum(x.sum() for k, x in deltas[0].items() if k == 'large')
  return {k: x / others for k, x in deltas[0].items()}


def _calls_back(deltas, weights):
  jax.debug.callback(lambda x: _MERGED.append(sorted(x)), deltas[0])
  return deltas[0]


_MERGED = []


def test_a_large_merge_is_first_tried_on_the_smallest_tensor_of_each_rank(
  monkeypatch,
):
  shapes = {'large': (8, 8), 'small': (2, 2), 'bias': (8,)}
  specs = {k: jax.ShapeDtypeStruct(x, np.float32) for k, x in shapes.items()}

  def check(rule):
    config = config_lib.default_config()
    config.sync.merge = path = f'{__name__}:{rule}'
    methods._check_merge(
      'sync.merge', path, config_lib.resolve(config), [specs]
    )

  with pytest.raises(UserError, match='NaN or infinity from a round with 1'):
    check('_trims_by_name')
  monkeypatch.setattr(methods, '_MERGED_VALUES_MAX', 64)
  with pytest.raises(UserError, match='NaN or infinity from a round with 1'):
    check('_trims_matrices')
  for healthy in '_reads_a_name', '_divides_by_others', '_calls_back':
    check(healthy)
  jax.effects_barrier()
  assert _MERGED == 2 * [['bias', 'small']]
