"""Whole runs with SparseLoCo, and with a codec that has state."""

from unittest import mock

import jax
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.config.builtin import topk_messages
from diloco_jax.island.exchange.owner import Exchange
from diloco_jax.runs import assembly
from tests.runs.method import methods_test
from tests.training import optimizer_state_test as line

pytestmark = pytest.mark.integration


def test_islands_learn_with_a_fraction_of_the_traffic():
  config = topk_messages.get_config()
  config.islands, config.steps = 2, 96
  config.model.width, config.model.depth, config.data.sequence = 16, 1, 16
  config.sync.period, config.sync.fragments = 4, 2
  config.metrics.final_eval_tokens = 1024
  task = assembly.make_task(config_lib.resolve(config))
  result = diloco_jax.run(task, config, runtime='virtual')
  summary = result.summary
  assert summary['eval_loss'] < 4.0  # It starts at 5.5.
  dense = sum(x.nbytes for x in jax.tree.leaves(result.params)) * 2 * 96 / 4
  assert summary['bytes_up'] + summary['bytes_down'] < 0.1 * 2 * dense


class Remembering(methods_test.Half):
  def init(self, shape):
    return np.zeros(shape, np.float32)

  def encode(self, x, state, key):
    return super().encode(x), x


@pytest.mark.parametrize('upload', ['topk', Remembering()])
def test_a_resume_restores_the_memory(tmp_path, upload):
  def run(steps):
    config = line.settings(steps, **{'sync.error_feedback': True})
    config.islands, config.checkpoint.every_s = 1, 1000.0
    config.sync.upload = upload if upload == 'topk' else config.sync.upload
    own = {} if upload == 'topk' else {'upload': upload}
    diloco_jax.run(line.Line(), config, workdir=tmp_path, **own)

  saved, real = [], Exchange.saved_memory
  with mock.patch.object(
    Exchange, 'saved_memory', lambda x: saved.append(real(x)) or saved[-1]
  ):
    run(24)
  with mock.patch.object(
    Exchange, 'take_up', autospec=True, side_effect=Exchange.take_up
  ) as take_up:
    run(32)
  restored = take_up.call_args.args[2]
  assert any(np.any(x) for x in restored.values())
  assert any('/state/' in x for x in restored) == (upload != 'topk')
  np.testing.assert_equal(restored, jax.device_get(saved[-1]))
