"""Settings of single islands, from `launch.unequal`."""

from absl.testing import absltest
from absl.testing import parameterized

from diloco_jax import config as config_lib
from diloco_jax import errors
from diloco_jax.config import overrides


def resolved(unequal):
  config = config_lib.default_config()
  config.launch.unequal = unequal
  return config_lib.resolve(config)


class UnequalTest(parameterized.TestCase):
  def test_an_island_has_its_own(self):
    run = resolved('2.data.batch=4, 3.launch.speed=0.8\n3.model.remat=true')
    own = [overrides.of_island(run, index) for index in range(4)]
    self.assertIs(own[0], run)
    self.assertEqual([x.data.batch for x in own], [8, 8, 4, 8])
    self.assertEqual([x.launch.speed for x in own], [1, 1, 1, 0.8])
    self.assertEqual([x.model.remat for x in own], [False, False, False, True])

  @parameterized.parameters(
    ('fast', 'ISLAND.SETTING=VALUE'),
    ('1.data.batch', 'ISLAND.SETTING=VALUE'),
    ('9.data.batch=4', 'an island from 0 to 3'),
    ('1.data.bach=4', 'data.bach'),
    ('1.inner.lr=0.1', 'that islands may have for themselves'),
    ('1.data.batch=0', '1.data.batch'),
    ('1.data.batch=many', 'int'),
    ('1.launch.speed=2.0', '1.launch.speed'),
    ('1.launch.unequal=x', 'a setting'),
  )
  def test_mistakes(self, unequal, told):
    with self.assertRaises(errors.UserError) as caught:
      resolved(unequal)
    self.assertIn(told, str(caught.exception))
    self.assertLen(str(caught.exception).splitlines(), 1)

  def test_threads_make_no_island_of_several_processes(self):
    config = config_lib.default_config()
    config.launch.unequal = '1.mesh.processes=2'
    config_lib.resolve(config)
    config.launch.runtime = 'threads'
    with self.assertRaisesRegex(errors.UserError, '1 with launch.runtime=thr'):
      config_lib.resolve(config)


if __name__ == '__main__':
  absltest.main()
