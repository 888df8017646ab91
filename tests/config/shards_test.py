"""What several shards do not go with: one clear line each."""

from absl.testing import absltest
from absl.testing import parameterized

from diloco_jax import config as config_lib
from diloco_jax import errors
from diloco_jax.config import shards


def problems_of(**changes):
  config = config_lib.default_config()
  config.sync.shards = 2
  for path, value in changes.items():
    config.update_from_flattened_dict({path.replace('__', '.'): value})
  try:
    config_lib.resolve(config)
  except errors.UserError as e:
    return [str(x) for x in e.problems]
  return []


class ShardsTest(parameterized.TestCase):
  def test_two_shards_are_fine(self):
    self.assertEmpty(problems_of())

  @parameterized.parameters(
    ({'sync__shards': 25}, 'sync.shards: got 25; expected a divisor of'),
    ({'sync__round_members': 'each'}, 'sync.round_members: got each'),
    ({'metrics__tape_payloads': True}, 'metrics.tape_payloads: got True'),
    ({'preset': 'data_parallel'}, 'expected 1 with preset data_parallel'),
  )
  def test_what_does_not_go_with_them(self, changes, said):
    (line,) = problems_of(**changes)
    self.assertIn(said, line)

  def test_every_shard_owns_as_many_fragments(self):
    config = config_lib.default_config()
    config.sync.shards = 5
    run = config_lib.resolve(config)
    with self.assertRaisesRegex(errors.UserError, 'sync.fragments = 12: 1, 2'):
      config_lib.resolve_layout(run, 12)

  def test_an_island_is_told_of_all(self):
    shards.check_addresses('a:1,b:2', 2)
    with self.assertRaisesRegex(errors.UserError, 'expected 2, one for each'):
      shards.check_addresses('a:1', 2)


if __name__ == '__main__':
  absltest.main()
