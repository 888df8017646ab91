"""Reference weights in an optimizer's state stay fixed through merges."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from diloco_jax import config as config_lib
from diloco_jax.algorithm import parameter_copies
from diloco_jax.protocol import messages as m
from diloco_jax.runs import assembly
from diloco_jax.training import starting

TOWARD_THE_START = optax.GradientTransformation(
  lambda params: jax.tree.map(jnp.copy, params),
  lambda _, first, params: (optax.tree.sub(first, params), first),
)


class Task:
  def __init__(self, tx):
    self.inner_optimizer = lambda _: tx

  def init(self, key):
    return {'w': jnp.ones(2)}, {}

  def loss(self, params, state, batch, key, train):
    return params['w'].sum(), (state, {})


@pytest.mark.parametrize('rejoins', [False, True])
@pytest.mark.parametrize(
  'wrap',
  [
    optax.chain,
    lambda x: optax.apply_if_finite(x, 3),
    lambda x: optax.MultiSteps(x, 1),
  ],
)
def test_a_merge_does_not_move_the_reference(wrap, rejoins):
  run = config_lib.resolve(config_lib.default_config())
  trainer = assembly.make_trainer(run, Task(wrap(TOWARD_THE_START)))
  merged = trainer.put({'w': trainer.init()['w'] + 5})
  if rejoins:
    start = m.Start(0, 0, 100, 0, 0, -1, m.SampleRange(0, 1, 0, -1))
    trainer.state = starting.first_state(
      trainer.train_step, start, merged, None, is_on_mesh=True
    )
  params, _ = trainer.step(merged, np.ones(8))
  np.testing.assert_allclose(params['w'], 1)


@pytest.mark.parametrize(
  'tx',
  [
    optax.contrib.schedule_free_adamw(),
    optax.contrib.prodigy(),
    optax.contrib.dog(),
    optax.contrib.mechanize(optax.sgd(1.0)),
  ],
)
def test_the_copies_of_other_optimizers_follow_merges(tx):
  assert not parameter_copies.references(tx, {'w': jnp.ones(2)}, {})
