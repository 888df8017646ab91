"""Checks one kind of task. As a script, it does so on the devices of its process."""

import contextlib
import io
import sys

import jax
import numpy as np

import diloco_jax
from tests.own_tasks import kinds
from tests.own_tasks import plain_loop

ROLES = {
  'islands': {
    'preset': 'diloco',
    'sync.period': plain_loop.PERIOD,
    'outer.lr': 1.0,
    'outer.momentum': 0.0,
    'sync.guards': False,
  },
  'baseline': {'preset': 'data_parallel'},
}


def config_of(kind, role):
  config = diloco_jax.config.default_config()
  config.update_from_flattened_dict({
    'islands': plain_loop.ISLANDS,
    'steps': plain_loop.STEPS,
    'data.batch': plain_loop.ROWS,
    'metrics.tensorboard': False,
    'metrics.status_port': -1,
    **ROLES[role],
    **dict(kind.settings),
  })  # fmt: skip
  return config


def assert_right(kind, role, params, loss, runtime='virtual'):
  if role == 'islands':
    right, losses = plain_loop.islands(kind, runtime != 'one_program')
  else:
    right, losses = plain_loop.baseline(kind)
  for name, x in right.items():
    np.testing.assert_allclose(params[name], x, atol=2e-5)
  assert np.isclose(loss, losses, rtol=1e-4).any(), (loss, losses)


def check(kind, role, runtime='virtual'):
  config = config_of(kind, role)
  config.sync.guards |= runtime == 'one_program'  # It has no guard to turn off.
  with contextlib.redirect_stderr(io.StringIO()) as output:
    result = diloco_jax.run(kind, config, runtime)
  assert_right(kind, role, result.params, result.summary['eval_loss'], runtime)
  lines = output.getvalue().splitlines()
  warnings = [x for x in lines if x.startswith('warning')]
  if role == 'islands' and kind.warning:
    assert len(warnings) == 1 and kind.warning in warnings[0], warnings
  elif not hasattr(kind, 'batch_tokens'):  # Steps of mere padding are skipped.
    assert not warnings, warnings


if __name__ == '__main__':
  assert jax.device_count() == 4
  for name in ROLES:
    check(getattr(kinds, sys.argv[1]), name)
