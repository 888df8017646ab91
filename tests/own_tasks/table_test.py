"""Every kind of task gets the result of a plain Optax loop."""

import os
import subprocess

import numpy as np
import pytest

import diloco_jax
from tests import companions
from tests import releases
from tests.own_tasks import kinds
from tests.own_tasks import table

pytestmark = pytest.mark.slow

KINDS = [
  *kinds.IN_CI,
  *(pytest.param(x, marks=pytest.mark.extended) for x in kinds.EXTENDED),
]


@pytest.mark.untimed
@pytest.mark.parametrize('role', table.ROLES)
@pytest.mark.parametrize('kind', KINDS)
def test_on_one_device(kind, role):
  table.check(kind, role)


@pytest.mark.untimed
@pytest.mark.parametrize('kind', KINDS)
def test_in_both_roles_on_four_devices(kind):
  flags = os.environ.get('XLA_FLAGS', '')
  variables = {
    'XLA_FLAGS': f'{flags} --xla_force_host_platform_device_count=4',
    'PYTHONPATH': str(releases.ROOT),
  }
  command = companions.command(table.__file__, kind.__name__)
  done = subprocess.run(
    command, env=os.environ | variables, capture_output=True, text=True
  )
  assert done.returncode == 0, done.stderr


_LONG_ESTIMATE = """
import diloco_jax
from diloco_jax.training import model_evaluation
from tests.own_tasks import kinds, table

model_evaluation.STATE_BATCHES = 3000
config = table.config_of(kinds.TypedKeys, 'islands')
config.mesh.data = config.mesh.fsdp = 2
assert diloco_jax.run(kinds.TypedKeys, config, 'virtual').summary['eval_loss']
"""


@pytest.mark.untimed
def test_the_programs_that_estimate_a_state_never_overlap(tmp_path):
  """Nothing reads a state without floats, and overlapping collectives hang on CPUs."""
  (script := tmp_path / 'estimate.py').write_text(_LONG_ESTIMATE)
  flags = f'{os.environ.get("XLA_FLAGS", "")} --xla_force_host_platform_device_count=4'
  variables = {'XLA_FLAGS': flags, 'PYTHONPATH': str(releases.ROOT)}
  subprocess.run(
    companions.command(str(script)), env=os.environ | variables, check=True
  )


@pytest.mark.parametrize('runtime', ['threads', 'one_program'])
@pytest.mark.parametrize('role', table.ROLES)
@pytest.mark.parametrize(
  'kind',
  [
    kinds.PairedHalves,
    *(
      pytest.param(x, marks=pytest.mark.extended)
      for x in (
        kinds.PaddedPairs,
        kinds.ShortHeldOut,
        kinds.Normalized,
        kinds.SampledClients,
      )
    ),
  ],
)
def test_on_another_runtime(kind, role, runtime):
  table.check(kind, role, runtime)


@pytest.mark.integration
def test_a_metric_named_loss_does_not_replace_the_held_out_loss():
  config = table.config_of(kinds.ShortHeldOut, 'islands')
  summary = diloco_jax.run(kinds.ShortHeldOut, config, 'virtual').summary
  assert summary['eval_loss'] == pytest.approx(summary['eval_task_loss'] + 1)


@pytest.mark.untimed
def test_one_constant_batch_is_no_repetition(capsys):
  class Placeholders(kinds.Plain):
    def batch(self, shard, number):
      return {'x': np.ones((self.rows, 4)), 'y': np.ones(self.rows)}

  config = table.config_of(Placeholders, 'islands')
  diloco_jax.run(Placeholders, config, 'virtual')
  assert 'equal batches' not in capsys.readouterr().err
