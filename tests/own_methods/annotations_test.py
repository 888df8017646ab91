"""Users' functions may have annotations that only a type checker imports."""

import sys

import pytest

import diloco_jax
from diloco_jax.methods import common
from tests.data import clients_test

SOURCE = """
def factory(config: Missing):
  return clients_test.Tally(config)

def method(setup: Missing, count: int = 2):
  return clients_test.averaging(setup)

class Callback(list):
  def on_merge(self, merge: Missing):
    self.append(merge.step)
"""


@pytest.mark.integration
@pytest.mark.skipif(sys.version_info < (3, 14), reason='needs lazy annotations')
def test_undefined_annotations_are_not_evaluated():
  own = {'clients_test': clients_test, '__name__': __name__}
  exec(SOURCE, own)
  assert common.hyperparameters(own['method']) == {'count': 2}
  merges, config = own['Callback'](), clients_test._config(1)
  diloco_jax.run(
    own['factory'], config, 'virtual', method=own['method'], callback=merges
  )
  assert merges
