"""Which changes of a restarted syncer make a running island restart."""

import pytest

from diloco_jax import config as config_lib
from diloco_jax.config import serialization
from diloco_jax.sites import following
from diloco_jax.sites import versions


def resolved(settings):
  config = config_lib.default_config()
  config.update_from_flattened_dict(settings)
  return config_lib.resolve(config)


@pytest.mark.parametrize(
  ('changes', 'own', 'restarts'),
  [
    ({}, (), False),
    ({'launch.port': 9, 'islands': 6}, (), False),
    ({'data.mixture': '1 a, 9 b'}, (), True),
    ({'data.mixture': '1 a, 9 b'}, ['data.path'], False),
    ({'data.batch': 16}, ['data.path'], True),
    ({'data.batch': 16}, ['data.batch'], False),
    ({'checkpoint.every_s': 5.0}, (), True),
  ],
)
def test_an_island_restarts_for_the_changes_that_concern_it(
  changes, own, restarts
):
  assert (
    following.needs_restart(resolved({}), resolved(changes), own) == restarts
  )


def test_an_island_reads_the_config_that_the_syncer_sends():
  run = resolved({})
  assert versions.read_config(versions.named(serialization.to_json(run))) == run
