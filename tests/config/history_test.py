"""Added settings and automatic defaults leave earlier runs as they were."""

import json
import pathlib

from absl.testing import absltest
from absl.testing import parameterized

from diloco_jax import config as config_lib
from diloco_jax.config import resume
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config import tasks
from diloco_jax.errors import UserError
from diloco_jax.migrations.settings import ADDED


def resolve(settings=(), task=tasks.LANGUAGE_MODEL):
  config = config_lib.default_config(task)
  config.update_from_flattened_dict(dict(settings))
  return config_lib.resolve(config)


class HistoryTest(parameterized.TestCase):
  def stored_without_added_keys(self, run):
    flat = schema.flatten(schema.to_tree(run))
    old = {
      k: x
      for k, x in flat.items()
      if k not in ADDED and k not in schema.RECORDED_PATHS
    }
    folder = pathlib.Path(self.create_tempdir().full_path)
    text = json.dumps({'config': schema.unflatten(old)})
    (folder / serialization.FILE_NAME).write_text(text)
    return folder

  @parameterized.parameters(*tasks.OPTIONS)
  def test_missing_keys_get_the_old_behavior_and_keep_it_on_resume(self, task):
    new = resolve(task=task)
    folder = self.stored_without_added_keys(new)
    old = serialization.load(folder)
    for path, value in schema.to_flat(old).items():
      self.assertEqual(value, ADDED.get(path, value), path)
    self.assertIn('sync.split', schema.differing_keys(old, new))
    resumed = resume.resumed(new, folder)
    self.assertEqual(schema.config_hash(resumed), schema.config_hash(old))
    resume.check_workdir(new, folder)

  def test_a_value_that_the_user_sets_is_not_replaced_on_resume(self):
    folder = self.stored_without_added_keys(resolve())
    with self.assertRaisesRegex(UserError, r'sync.split \(false there, true'):
      resume.check_workdir(resolve({'sync.split': True}), folder)

  def test_a_key_of_the_first_release_is_still_required(self):
    folder = self.stored_without_added_keys(resolve())
    path = folder / serialization.FILE_NAME
    stored = json.loads(path.read_text())
    del stored['config']['sync']['merge']
    path.write_text(json.dumps(stored))
    with self.assertRaisesRegex(UserError, 'sync.merge'):
      serialization.load(folder)


class AutomaticTest(parameterized.TestCase):
  @parameterized.parameters(
    ('sync.overlap', 2, 'sync.adaptive_overlap'),
    ('sync.grace_steps_max', 2.0, 'sync.adaptive_grace'),
    ('sync.block', True, 'sync.adaptive_overlap'),
    ('checkpoint.every_s', 30.0, 'checkpoint.time_share'),
    ('metrics.eval_every_s', 10.0, 'metrics.eval_time_share'),
  )
  def test_fixing_a_value_turns_its_adaptation_off(self, path, value, switch):
    self.assertTrue(schema.to_flat(resolve())[switch])
    self.assertFalse(schema.to_flat(resolve({path: value}))[switch])

  @parameterized.parameters(
    ({'sync.block': True, 'sync.adaptive_grace': True},),
    ({'sync.grace_steps_max': 2.0, 'sync.adaptive_grace': True},),
    ({'checkpoint.every_s': 0.0, 'checkpoint.time_share': 0.1},),
  )
  def test_a_setting_that_cannot_take_effect_is_refused(self, settings):
    with self.assertRaisesRegex(UserError, list(settings)[1]):
      resolve(settings)


if __name__ == '__main__':
  absltest.main()
