"""Configuration: presets, every kind of mistake, JSON, hash, resume rules."""

import dataclasses
import importlib.util
import json
import pathlib
import subprocess
import sys

from absl.testing import absltest
from absl.testing import parameterized

from diloco_jax import config as config_lib
from diloco_jax import errors
from diloco_jax.algorithm import compress
from diloco_jax.algorithm import fragments
from diloco_jax.algorithm import outer
from diloco_jax.config import presets
from diloco_jax.config import resume
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config import tasks
from diloco_jax.config import validation
from diloco_jax.protocol import settings
from diloco_jax.tasks import built_in

ROOT = pathlib.Path(__file__).resolve().parents[2]


def changed(**paths):
  """The default configuration with settings by path, '.' written as '__'."""
  config = config_lib.default_config()
  config.update_from_flattened_dict(
    {path.replace('__', '.'): value for path, value in paths.items()}
  )
  return config


def problems_of(config, **kwargs):
  """{where: problem} of a configuration that must have some."""
  try:
    config_lib.check(config, **kwargs)
  except errors.UserError as e:
    return {problem.where: problem for problem in e.problems}
  raise AssertionError('no problem found')


class DeclarationTest(parameterized.TestCase):
  def test_every_choice_is_implemented(self):
    declared = schema.declarations(tasks.LANGUAGE_MODEL)
    for path, known in (
      ('sync.upload', [*compress.CODECS, compress.TOPK]),
      ('sync.download', [*compress.CODECS, compress.TOPK]),
      ('sync.merge', outer.MERGE_RULES),
      ('sync.strategy', fragments.STRATEGIES),
      ('outer.rule', outer.RULES),
      ('task', [*built_in.TASKS, tasks.CONNECT]),
    ):
      with self.subTest(path):
        self.assertCountEqual(declared[path].allowed, known)

  def test_checking_imports_no_jax(self):
    code = (
      'import sys; from diloco_jax import config as c;'
      'from diloco_jax.cli import parser;'
      'from diloco_jax.config import reference; reference.help_text();'
      'c.resolve(c.default_config()); '
      'assert not {"jax", "numpy"} & sys.modules.keys()'
    )
    subprocess.run([sys.executable, '-c', code], check=True, cwd=ROOT)


class TaskTest(absltest.TestCase):
  def test_a_task_has_settings_of_its_own(self):
    config = config_lib.default_config('image_classification')
    run = config_lib.resolve(config)
    self.assertEqual((run.model.depth, run.data.size), (18, 32))
    again = serialization.from_json(serialization.to_json(run))
    self.assertEqual(again, run)

  def test_another_task_needs_another_configuration(self):
    config = changed(task='image_classification')
    problems = problems_of(config)
    self.assertEqual(set(problems), {'task'})
    self.assertIn('default_config(', problems['task'].fix)
    config = config_lib.default_config('image_classification')
    config.model.heads = 3
    self.assertIn('model.heads', problems_of(config))


class PresetTest(parameterized.TestCase):
  # From the papers' tables, written by hand.
  @parameterized.parameters(
    dict(
      preset='decoupled_diloco',
      mode=settings.FREE,
      sync=dict(
        fragments=24, period=24, overlap=2, quorum=1, adopt='rebase', merge='rda'
      ),
      outer=('nesterov', 1.0, 0.0),
    ),
    dict(
      preset='streaming_diloco',
      mode=settings.LOCK_STEP,
      sync=dict(
        fragments=8, period=24, overlap=2, quorum=0, adopt='blend', alpha=0.5,
        merge='mean', grace_steps_max=0.0,
      ),
      outer=('nesterov', 0.4, 0.9),
    ),
    dict(
      preset='diloco',
      mode=settings.LOCK_STEP,
      sync=dict(
        fragments=1, period=30, overlap=0, quorum=0, adopt='overwrite',
        merge='mean', grace_steps_max=0.0,
      ),
      outer=('nesterov', 0.7, 0.9),
    ),
    dict(
      preset='data_parallel',
      mode=settings.LOCK_STEP,
      sync=dict(fragments=1, period=50, overlap=0),
      outer=('sgd', 1.0, 0.0),
    ),
  )  # fmt: skip
  def test_presets(self, preset, mode, sync, outer):
    run = config_lib.resolve(changed(preset=preset))
    self.assertEqual(run.sync.mode, mode)
    for name, value in sync.items():
      self.assertEqual(getattr(run.sync, name), value, name)
    self.assertEqual((run.outer.rule, run.outer.lr, run.outer.momentum), outer)
    self.assertEqual(run.given, ())

  @parameterized.parameters((9_999, 30), (10_000, 500))
  def test_period_of_diloco(self, steps, period):
    run = config_lib.resolve(changed(preset='diloco', steps=steps))
    self.assertEqual(run.sync.period, period)

  @parameterized.parameters(*presets.PRESET_PATHS)
  def test_any_setting_of_a_preset_can_be_given(self, path):
    values = {
      'sync.fragments': 6, 'sync.period': 48, 'sync.overlap': 1,
      'sync.quorum': 3, 'sync.grace_gamma': 0.25, 'sync.grace_steps_min': 0.25,
      'sync.grace_steps_max': 0.5,
      'sync.block': True, 'sync.round_members': 'each',
      'sync.adopt': 'overwrite', 'sync.alpha': 0.75, 'sync.merge': 'mean',
      'outer.rule': 'sgd', 'outer.lr': 0.3, 'outer.momentum': 0.1,
      'sync.staleness_power': 0.5, 'sync.dylu_min': 5,
    }  # fmt: skip
    config = config_lib.default_config()
    if path == 'sync.alpha':
      config.sync.adopt = 'blend'
    if path == 'sync.dylu_min':
      config.sync.round_members = 'each'
    config.update_from_flattened_dict({path: values[path]})
    run = config_lib.resolve(config)
    self.assertEqual(schema.to_flat(run)[path], values[path])
    self.assertIn(path, run.given)
    # Saying what the preset says is still saying it.
    same = schema.to_flat(config_lib.resolve(config_lib.default_config()))
    config = config_lib.default_config()
    if path != 'sync.alpha':
      config.update_from_flattened_dict({path: same[path]})
      self.assertEqual(config_lib.resolve(config).given, (path,))

  def test_data_parallel_is_one_island_with_all_batches(self):
    run = config_lib.resolve(changed(preset='data_parallel', islands=3))
    self.assertEqual((run.island_count, run.island_batch), (1, 24))
    run = config_lib.resolve(changed(islands=3))
    self.assertEqual((run.island_count, run.island_batch), (3, 8))

  @parameterized.parameters(
    ({'steps': 1999}, 50),
    ({'steps': 6775}, 300),
    ({'steps': 100_000}, 1000),
    ({'steps': 100_000, 'checkpoint__keep_every': 1920}, 960),
    ({'steps': 100_000, 'metrics__eval_every_steps': 240}, 200),
    ({'steps': 100_000, 'launch__runtime': 'virtual'}, 50),
  )
  def test_a_long_real_data_parallel_run_publishes_rarely(
    self, settings, period
  ):
    run = config_lib.resolve(changed(preset='data_parallel', **settings))
    self.assertEqual(run.sync.period, period)

  def test_data_parallel_syncs_nothing(self):
    config = changed(preset='data_parallel', sync__period=24, outer__lr=0.5)
    self.assertEqual(config_lib.resolve(config).sync.period, 50)
    found = problems_of(config, flags=['sync.period', 'preset'])
    self.assertEqual(set(found), {'--config.sync.period'})


class AsyncModeTest(absltest.TestCase):
  def test_false_is_the_synchronous_preset(self):
    config = changed(
      islands=3, sync__fragments=12, sync__adopt='rebase', outer__momentum=0.5
    )
    run = config_lib.resolve(config, async_mode=False)
    plain = config_lib.resolve(changed(islands=3, preset='diloco'))
    self.assertEqual(run, plain)

  def test_flags_outlive_it(self):
    config = changed(sync__period=50, sync__adopt='rebase')
    run = config_lib.resolve(config, flags=['sync.period'], async_mode=False)
    self.assertEqual(run.sync.period, 50)
    self.assertEqual(run.sync.adopt, 'overwrite')
    self.assertEqual(run.given, ('sync.period',))

  def test_a_synchronous_file_keeps_its_settings(self):
    config = changed(preset='streaming_diloco', sync__period=48)
    run = config_lib.resolve(config, async_mode=False)
    self.assertEqual(run, config_lib.resolve(config))

  def test_contradictions(self):
    config = changed(preset='decoupled_diloco')
    found = problems_of(config, flags=['preset'], async_mode=False)
    self.assertEqual(set(found), {'--async_mode=false'})
    found = problems_of(changed(preset='diloco'), async_mode=True)
    self.assertEqual(set(found), {'--async_mode=true'})


class MistakeTest(parameterized.TestCase):
  @parameterized.parameters(
    # One case a line: settings, where, words of the message.
    (dict(preset='dilocoo'), 'preset', ['diloco', 'did you mean diloco?']),
    (dict(sync__dylu_min=5), 'sync.dylu_min', ['round_members=each']),
    (
      dict(chaos='storm.py', launch__runtime='threads'),
      'chaos',
      ['none with launch.runtime=threads'],
    ),
    (dict(outer__buffer=4, outer__share=0.5), 'outer.share', ['0.25']),
    (
      dict(sync__error_feedback=True, sync__adopt='blend'),
      'sync.error_feedback',
      ['overwrite', 'rebase'],
    ),
    (dict(launch__runtime='x'), 'launch.runtime', ['processes, threads, ray']),
    (dict(sync__upload='int3'), 'sync.upload', ['f32, bf16, int8']),
    (dict(sync__adopt='rebas'), 'sync.adopt', ['did you mean rebase?']),
    (dict(sync__merge='median'), 'sync.merge', ['mean, rda, rda_whole']),
    (dict(sync__round_members='x'), 'sync.round_members', ['all, each']),
    (dict(outer__rule='lion'), 'outer.rule', ['nesterov, sgd']),
    (dict(inner__optimizer='lion'), 'inner.optimizer', ['adamw']),
    (dict(task='vision'), 'task', ['language_model']),
    (dict(sync__quorum=5), 'sync.quorum', ['islands = 4']),
    (dict(sync__fragments=5), 'sync.fragments', ['1, 2, 3, 4, 6, 8, 12, 24']),
    (
      dict(sync__block=True, sync__overlap=24),
      'sync.overlap',
      ['sync.period = 24'],
    ),
    (
      dict(sync__round_members='each', sync__overlap=24),
      'sync.overlap',
      ['sync.period = 24'],
    ),
    (dict(sync__round_members='each', sync__quorum=2), 'sync.quorum', ['each']),
    (dict(sync__alpha=0.5), 'sync.alpha', ['blend', 'rebase']),
    (dict(sync__adopt='blend', sync__alpha=1.5), 'sync.alpha', ['<= 1']),
    (dict(steps=0), 'steps', ['>= 1']),
    (dict(islands=0), 'islands', ['>= 1']),
    (dict(islands=5000), 'islands', ['1024']),
    (dict(seed=-1), 'seed', ['>= 0']),
    (dict(inner__lr=-1e-3), 'inner.lr', ['> 0']),
    (dict(inner__lr=float('nan')), 'inner.lr', ['nan', '> 0']),
    (dict(inner__weight_decay=-1.0), 'inner.weight_decay', ['>= 0']),
    (dict(sync__grace_gamma=-1.0), 'sync.grace_gamma', ['>= 0']),
    (dict(launch__step_floor_ms=-1.0), 'launch.step_floor_ms', ['>= 0']),
    (dict(launch__port=70_000), 'launch.port', ['65535']),
    (dict(sync__limits__lease_s=0.5), 'sync.limits.report_every_s', ['0.5']),
    (dict(mesh__data=3), 'data.batch', ['= 3']),
    (dict(mesh__data=2, inner__accumulate=8), 'data.batch', ['= 16']),
    (dict(mesh__fsdp=-1), 'mesh.fsdp', ['mesh.data']),
    (dict(model__heads=5), 'model.width', ['model.heads = 10']),
    (dict(model__width=68), 'model.width', ['model.heads = 8']),
    (dict(model__vocab=100), 'model.vocab', ['>= 256']),
    (dict(mesh__tensor=0), 'mesh.tensor', ['-1']),
    (dict(mesh__processes=0), 'mesh.processes', ['>= 1']),
    (dict(sync__islands_max=3), 'sync.islands_max', ['at least islands = 4']),
    (dict(checkpoint__keep=0), 'checkpoint.keep', ['>= 1']),
    (
      dict(sync__limits__checkpoint_every_s=5.0),
      'sync.limits.checkpoint_every_s',
      ['set checkpoint.every_s instead'],
    ),
    (
      dict(launch__restart__backoff_first_s=-1.0),
      'launch.restart.backoff_first_s',
      ['>= 0'],
    ),
  )
  def test_one_mistake_one_line(self, settings_, where, words):
    found = problems_of(changed(**settings_))
    self.assertEqual(list(found), [where])
    line = str(found[where])
    self.assertNotIn('\n', line)
    for word in words:
      self.assertIn(word, line)

  def test_all_mistakes_are_told_at_once(self):
    config = changed(
      steps=0, preset='nothing', sync__quorum=9, inner__lr=-1.0, mesh__data=3
    )
    config.sync.priod = 3
    config.whatever_this_is = 4
    found = problems_of(config)
    self.assertEqual(
      set(found),
      {
        'steps', 'preset', 'sync.quorum', 'inner.lr', 'data.batch',
        'sync.priod', 'whatever_this_is',
      },
    )  # fmt: skip
    self.assertIn('did you mean sync.period?', found['sync.priod'].fix)

  def test_missing_keys_and_wrong_types(self):
    config = config_lib.default_config()
    del config.sync.period
    config.unlock()
    tree = config.to_dict()
    tree['seed'] = 'zero'
    tree['islands'] = None
    tree['steps'] = True
    found = problems_of(type(config)(tree))
    self.assertEqual(set(found), {'sync.period', 'seed', 'islands', 'steps'})

  def test_not_a_configuration(self):
    self.assertEqual(set(problems_of({})), {'get_config()'})

  def test_the_same_key_elsewhere_is_the_nearest(self):
    known = ['sync.period', 'outer.lr', 'inner.lr', 'inner.weight_decay']
    for path, wanted in (
      ('period', 'sync.period'),
      ('outer.period', 'sync.period'),
      ('inner.wieght_decay', 'inner.weight_decay'),
      ('weight_deca', 'inner.weight_decay'),
      ('zzz', ''),
    ):
      with self.subTest(path):
        self.assertEqual(validation.nearest(path, known), wanted)

  def test_options_own_checks_become_problems(self):
    """What an options class refuses is the user's mistake, not a crash."""
    tree = schema.to_tree(config_lib.resolve(config_lib.default_config()))
    tree.pop('given')
    tree['sync']['limits']['lease_s'] = 'long'
    tree['extra'] = 1
    with self.assertRaises(errors.UserError) as caught:
      serialization.build(tree)
    self.assertEqual(
      {problem.where for problem in caught.exception.problems},
      {'sync.limits.lease_s', 'extra'},
    )


class LayoutTest(parameterized.TestCase):
  @parameterized.parameters((24, 24), (23, 12), (14, 12), (11, 8), (1, 1))
  def test_p_of_a_preset_is_lowered(self, tensors, fragments):
    run = config_lib.resolve(config_lib.default_config())
    laid_out, messages = config_lib.resolve_layout(run, tensors)
    self.assertEqual(laid_out.sync.fragments, fragments)
    self.assertLen(messages, 0 if fragments == 24 else 1)
    self.assertEqual(
      dataclasses.replace(laid_out, sync=run.sync), run, 'nothing else changes'
    )

  def test_p_of_a_preset_follows_a_given_h(self):
    run = config_lib.resolve(changed(sync__period=30))
    laid_out, messages = config_lib.resolve_layout(run, 100)
    self.assertEqual(laid_out.sync.fragments, 15)
    self.assertIn('15', messages[0])

  def test_a_given_p_is_taken_or_refused(self):
    run = config_lib.resolve(changed(sync__fragments=12))
    self.assertEqual(config_lib.resolve_layout(run, 12), (run, ()))
    with self.assertRaises(errors.UserError) as caught:
      config_lib.resolve_layout(run, 11)
    (problem,) = caught.exception.problems
    self.assertEqual(problem.where, 'sync.fragments')
    self.assertIn('1, 2, 3, 4, 6, 8', problem.expected)
    self.assertNotIn('12', problem.expected)

  def test_protocol_settings(self):
    run = config_lib.resolve(
      changed(islands=3, sync__fragments=2, inner__rewarm=7)
    )
    got = config_lib.protocol_settings(run, (10, 12), 'abc')
    self.assertEqual((got.islands, got.fragments, got.stride), (3, 2, 12))
    self.assertEqual((got.fingerprint, got.rewarm_steps), ('abc', 7))
    self.assertEqual(got.config_hash, schema.config_hash(run))
    self.assertEqual(got.mode, settings.FREE)
    with self.assertRaises(AssertionError):
      config_lib.protocol_settings(run, (10, 12, 14), 'abc')

  def test_blending_with_nothing_is_overwriting(self):
    run = config_lib.resolve(
      changed(sync__fragments=1, sync__adopt='blend', sync__alpha=0.0)
    )
    got = config_lib.protocol_settings(run, (10,), 'abc')
    self.assertEqual(got.adopt, settings.OVERWRITE)


class JsonTest(absltest.TestCase):
  def setUp(self):
    super().setUp()
    self.run_config = config_lib.resolve(
      changed(sync__fragments=12, metrics__reference=1.5)
    )

  def test_round_trip(self):
    text = serialization.to_json(self.run_config)
    self.assertEqual(serialization.from_json(text), self.run_config)
    self.assertEqual(serialization.to_json(self.run_config), text)

  def test_strict(self):
    tree = json.loads(serialization.to_json(self.run_config))
    bad = {
      'unknown': lambda t: t.update(nonsense=1),
      'missing': lambda t: t['sync'].pop('period'),
      'type': lambda t: t.update(seed='0'),
      'boolean': lambda t: t.update(seed=True),
      'section': lambda t: t.update(sync=3),
      'given': lambda t: t.update(given=['seed']),
      'no given': lambda t: t.pop('given'),
      'not finite': lambda t: t['inner'].update(lr=float('inf')),
    }
    for name, spoil in bad.items():
      spoilt = json.loads(json.dumps(tree))
      spoil(spoilt)
      with self.subTest(name), self.assertRaises(errors.UserError):
        serialization.from_json(json.dumps(spoilt))
    for text in ('', '[]', '3', '{', '[' * 100_000):
      with self.subTest(text[:5]), self.assertRaises(errors.UserError):
        serialization.from_json(text)

  def test_hash_and_differing_keys_agree(self):
    plain = config_lib.default_config()
    base = config_lib.resolve(plain)
    for path, value, differs in (
      ('seed', 1, True),
      ('inner.lr', 0.1, True),
      ('sync.period', 48, True),
      ('sync.limits.lease_s', 99.0, True),
      ('model.width', 128, True),
      ('data.sequence', 64, True),
      ('steps', 700, False),
      ('islands', 5, False),
      ('metrics.eval_every_s', 1.0, False),
      ('metrics.tensorboard', False, False),
      ('data.batch', 16, False),
      ('mesh.data', 1, False),
      ('launch.runtime', 'threads', False),
    ):
      config = config_lib.default_config()
      config.update_from_flattened_dict({path: value})
      other = config_lib.resolve(config)
      with self.subTest(path):
        keys = schema.differing_keys(base, other)
        follows = ('inner.lr',) * (path == 'model.width')
        self.assertEqual(keys, (*follows, path) if differs else ())
        same = schema.config_hash(base) == schema.config_hash(other)
        self.assertEqual(same, not differs)

  def test_the_schedule_follows_steps_unless_given(self):
    run = config_lib.resolve(changed(steps=700))
    self.assertEqual(run.inner.total_steps, 700)
    self.assertEqual(run.given, ())
    given = config_lib.resolve(changed(steps=700, inner__total_steps=900))
    self.assertEqual(given.inner.total_steps, 900)
    self.assertEqual(schema.differing_keys(run, given), ('inner.total_steps',))

  def test_saying_what_the_preset_says_is_no_other_configuration(self):
    said = config_lib.resolve(changed(sync__period=24))
    left = config_lib.resolve(config_lib.default_config())
    self.assertNotEqual(said, left)
    self.assertEqual(schema.config_hash(said), schema.config_hash(left))

  def test_what_an_island_set_on_its_own(self):
    found = serialization.check_given(
      self.run_config,
      (
        ('sync.period', '24'),
        ('inner.lr', '0.006'),
        ('data.batch', '99'),
        ('launch.runtime', '"threads"'),
        ('seed', '7'),
        ('outer.lr', '"high"'),
        ('preset', 'not json'),
        ('no.such', '1'),
      ),
    )
    self.assertEqual(
      [problem.where for problem in found],
      ['--config.seed', '--config.outer.lr', '--config.preset',
       '--config.no.such'],
    )  # fmt: skip
    self.assertIn('0, as the run has it', str(found[0]))


class ConfigFilesTest(parameterized.TestCase):
  """Every file in experiments/configs loads, resolves and says what it is."""

  FILES = tuple(sorted((ROOT / 'experiments' / 'configs').glob('*.py')))

  def load(self, path):
    spec = importlib.util.spec_from_file_location(path.stem, path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module

  @parameterized.parameters(*((path.name,) for path in FILES))
  def test_file(self, name):
    path = ROOT / 'experiments' / 'configs' / name
    module = self.load(path)
    configs = module.get_config(), module.get_config()
    for config in configs:
      config.init_from = ''  # A slow test covers the download.
      config.lora.rank = 0
    first, second = map(config_lib.resolve, configs)
    self.assertEqual(schema.config_hash(first), schema.config_hash(second))

  def test_files_named_after_a_preset_are_that_preset(self):
    stems = {path.stem for path in self.FILES}
    self.assertContainsSubset({'quickstart', 'tiny'}, stems)
    for path in self.FILES:
      if path.stem in presets.PRESETS:
        config = self.load(path).get_config()
        self.assertEqual(config.preset, path.stem)
        self.assertEmpty({*config_lib.resolve(config).given} - {'inner.lr'})

  def test_quickstart(self):
    (path,) = (path for path in self.FILES if path.stem == 'quickstart')
    config = self.load(path).get_config()
    run = config_lib.resolve(config)
    self.assertEqual((run.islands, run.steps), (4, 600))
    self.assertEqual(
      (run.sync.fragments, run.sync.period, run.sync.overlap), (12, 24, 2)
    )
    self.assertEqual((run.outer.lr, run.outer.momentum), (1.0, 0.0))
    waiting = config_lib.resolve(config, async_mode=False)
    self.assertEqual(waiting.preset, 'diloco')
    self.assertEqual((waiting.islands, waiting.steps), (4, 600))
    self.assertEqual((waiting.sync.fragments, waiting.sync.period), (1, 30))


class WorkdirTest(absltest.TestCase):
  def setUp(self):
    super().setUp()
    self.run_config = config_lib.resolve(config_lib.default_config())
    self.folder = pathlib.Path(self.create_tempdir().full_path)

  def message(self, folder):
    with self.assertRaises(errors.UserError) as caught:
      resume.check_workdir(self.run_config, folder)
    (problem,) = caught.exception.problems
    return str(problem)

  def test_new_and_empty_folders_are_fine(self):
    resume.check_workdir(self.run_config, self.folder)
    resume.check_workdir(self.run_config, self.folder / 'a' / 'b')

  def test_files_are_not(self):
    file = self.folder / 'file'
    file.write_text('')
    self.assertIn('is a file', self.message(file))
    self.assertIn('is a file', self.message(file / 'below'))

  def test_a_run_of_the_same_configuration_goes_on(self):
    serialization.save(self.run_config, self.folder)
    self.assertEqual(serialization.load(self.folder), self.run_config)
    resume.check_workdir(self.run_config, self.folder)
    longer = config_lib.resolve(changed(steps=9999))
    resume.check_workdir(longer, self.folder)

  def test_so_does_one_from_before_there_was_a_limit(self):
    serialization.save(self.run_config, self.folder)
    file = self.folder / serialization.FILE_NAME
    saved = json.loads(file.read_text())
    del saved['config']['sync']['limits']['abandon_s']
    file.write_text(json.dumps(saved))
    self.assertEqual(serialization.load(self.folder), self.run_config)

  def test_islands_may_change_and_no_data_shard_is_removed(self):
    serialization.save(self.run_config, self.folder)
    first_hash = schema.config_hash(self.run_config)
    for islands, lanes, first in ((2, 4, 0), (5, 5, 4), (4, 5, 4), (7, 7, 4)):
      asked = config_lib.resolve(changed(islands=islands))
      resume.check_workdir(asked, self.folder)
      run = resume.resumed(asked, self.folder)
      self.assertEqual(resume.resumed(run, self.folder), run)
      self.assertEqual((run.lanes, run.places), (lanes, islands))
      self.assertEqual(run.data.first_shards, first)
      self.assertEqual(run.checkpoint.first_hash, first_hash)
      serialization.save(run, self.folder)
    roomy = dict(sync__islands_max=8)
    serialization.save(config_lib.resolve(changed(**roomy)), self.folder)
    more = config_lib.resolve(changed(islands=6, **roomy))
    resume.check_workdir(more, self.folder)

  def test_a_run_of_another_configuration(self):
    serialization.save(self.run_config, self.folder)
    self.run_config = config_lib.resolve(
      changed(seed=5, inner__clip=0.0, inner__lr=0.5, steps=9)
    )
    message = self.message(self.folder)
    self.assertIn('seed (0 there, 5 here)', message)
    self.assertIn('inner.clip (1.0 there, 0.0 here)', message)
    self.assertNotIn('inner.lr', message)
    self.assertNotIn('steps', message)

  def test_a_run_that_cannot_be_read(self):
    for text in ('{', '[]', '{"config": {"seed": 1}}'):
      (self.folder / 'config.json').write_text(text)
      self.assertIn('cannot read', self.message(self.folder))

  def test_nothing_of_others_is_written_over(self):
    for name in ('checkpoints', 'model', 'tape'):
      with self.subTest(name):
        # Empty folders are what a start without room leaves.
        (self.folder / name).mkdir()
        resume.check_workdir(self.run_config, self.folder)
        (self.folder / name / '1').write_text('mine')
        self.assertIn(f'got {name} without a run', self.message(self.folder))
        (self.folder / name / '1').unlink()
    (self.folder / 'checkpoints').rmdir()
    (self.folder / 'checkpoints').write_text('mine')
    self.assertIn('got checkpoints', self.message(self.folder))

  def test_the_file_has_the_hash(self):
    serialization.save(self.run_config, self.folder)
    saved = json.loads((self.folder / 'config.json').read_text())
    self.assertEqual(saved['config_hash'], schema.config_hash(self.run_config))
    self.assertEqual([p.name for p in self.folder.iterdir()], ['config.json'])


class MetricsTest(parameterized.TestCase):
  @parameterized.parameters('5', '8:5', '5:5', 'a:b', '-1:5', '1:2:3', ':')
  def test_steps_to_profile(self, steps):
    problems = problems_of(changed(metrics__profile_steps=steps))
    self.assertEqual(list(problems), ['metrics.profile_steps'])
    self.assertIn('A:B with A < B', problems['metrics.profile_steps'].expected)

  def test_an_island_that_is_not_there_cannot_be_profiled(self):
    config = changed(metrics__profile_steps='0:5', metrics__profile_island=4)
    self.assertEqual(list(problems_of(config)), ['metrics.profile_island'])

  @parameterized.parameters(
    ('metrics__log_format', 'xml'), ('metrics__status_port', -2),
    ('metrics__status_port', 65536),
  )  # fmt: skip
  def test_choices_and_ranges(self, name, value):
    where = name.replace('__', '.')
    self.assertEqual(list(problems_of(changed(**{name: value}))), [where])


if __name__ == '__main__':
  absltest.main()
