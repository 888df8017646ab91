"""The trainer gives the right numbers for tasks unlike the built-in ones."""

import itertools

from flax import nnx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from diloco_jax.data.options import MaskedDataOptions
from diloco_jax.errors import UserError
from diloco_jax.models.options import ModelOptions
from diloco_jax.tasks import NnxTask
from diloco_jax.tasks.masked_language_model import MaskedLanguageModelTask
from diloco_jax.training import running_statistics
from diloco_jax.training import validation
from diloco_jax.training.options import InnerOptions
from diloco_jax.training.options import MeshOptions
from diloco_jax.training.trainer import Trainer

MASK = np.arange(4) < np.array([4, 0, 1, 2, 3, 0, 1, 0])[:, None]
BATCH = {'mask': MASK, 'y': np.arange(32, dtype=np.float32).reshape(8, 4)}


def make(task, **inner):
  return Trainer(
    task, InnerOptions(**inner), MeshOptions(), seed=0, batch_size=8,
    devices=jax.devices()[:1],
  )  # fmt: skip


class Level:
  """Fits one number to the targets in a mask."""

  def __init__(self, dtype=jnp.float32, rate=1.0):
    self.dtype, self.rate = dtype, rate

  def init(self, key):
    return {'level': jnp.ones((), self.dtype)}, {}

  def inner_optimizer(self, options):
    return optax.sgd(self.rate)

  def batch_tokens(self, batch):
    return np.count_nonzero(batch['mask'])

  def loss(self, params, state, batch, key, train):
    assert params['level'].dtype == self.dtype
    y, mask = batch['y'], batch['mask']
    loss = jnp.sum(mask * (params['level'] - y) ** 2 / 2) / mask.sum()
    return loss, (state, {'y': jnp.mean(y, where=mask)})


@pytest.mark.parametrize('parts', [1, 4, 8])
def test_microbatches_are_weighted_by_their_tokens(parts):
  trainer = make(Level(), accumulate=parts)
  placed = trainer.place(BATCH)
  trainer.place({**BATCH, 'mask': ~MASK})  # A loop places one batch ahead.
  params, loss = trainer.step(trainer.init(), placed)
  y = BATCH['y'][MASK]
  assert loss == pytest.approx(np.mean((1 - y) ** 2 / 2), rel=1e-5)
  assert params['level'] == pytest.approx(y.mean(), rel=1e-5)
  assert trainer.metrics['y'] == pytest.approx(y.mean(), rel=1e-5)


def test_a_task_may_weigh_its_microbatches_itself():
  task = Level()
  task.batch_tokens = lambda batch: 1
  task.microbatch_weight = lambda batch, key: batch['mask'].sum()
  trainer = make(task, accumulate=4)
  params, _ = trainer.step(trainer.init(), BATCH)
  assert params['level'] == pytest.approx(BATCH['y'][MASK].mean(), rel=1e-5)


def test_a_masked_language_model_weighs_the_tokens_that_it_hides():
  model = ModelOptions(width=8, depth=1, heads=1)
  task = MaskedLanguageModelTask(model, MaskedDataOptions(chosen=0.5), 0)
  tokens, key = np.zeros((8, 5), np.int32), jax.random.key(0)
  _, chosen = task.hide(tokens[:, 1:], key)
  weight = task.microbatch_weight({'tokens': tokens, 'mask': MASK}, key)
  assert 0 < weight == np.sum(chosen & MASK) < MASK.sum()


def test_a_held_out_batch_of_padding_is_ignored():
  trainer = make(Level())
  empty = {**BATCH, 'mask': MASK & False}
  found = trainer.evaluate(trainer.init(), [empty, BATCH])
  assert found['y'] == pytest.approx(BATCH['y'][MASK].mean())


@pytest.mark.parametrize('dtype', [jnp.bfloat16, jnp.float16])
def test_updates_too_small_for_16_bits_add_up(dtype):
  trainer = make(Level(dtype, rate=1e-4))
  params = trainer.init()
  for _ in range(50):
    params, _ = trainer.step(params, {**BATCH, 'y': 0 * BATCH['y']})
  assert params['level'] == pytest.approx((1 - 1e-4) ** 50, abs=3e-5)


@pytest.mark.parametrize('momentum', [0.0, 0.9, 0.99, 0.999])
def test_batch_norm_statistics_are_settled(momentum):
  x = np.random.default_rng(0).normal(0.5, 0.25, (8, 3)).astype(np.float32)
  trainer = make(
    NnxTask(
      lambda rngs: nnx.BatchNorm(3, momentum=momentum, rngs=rngs),
      lambda model, x: jnp.mean(model(x) ** 2),
      lambda split, lease: itertools.repeat(x),
    )
  )
  state = trainer.state_for(trainer.init())
  np.testing.assert_allclose(state['mean'], x.mean(0), rtol=1e-3)
  np.testing.assert_allclose(state['var'], x.var(0), rtol=1e-3)


def test_only_moving_averages_are_corrected():
  def update(state, x):
    count = state['count'] + 1
    return {
      'count': count,
      'cumulative': state['cumulative'] + (x - state['cumulative']) / count,
      'largest': jnp.maximum(state['largest'], x),
      'moving': 0.999 * state['moving'] + 0.001 * x,
    }

  start = dict.fromkeys(('count', 'cumulative', 'largest', 'moving'), 0.0)
  start = jax.tree.map(jnp.float32, start)
  found = running_statistics.settled(update, start, lambda: [1.0, 3.0] * 25)
  wanted = {'count': 50, 'cumulative': 2, 'largest': 3, 'moving': 2}
  assert jax.tree.map(float, found) == pytest.approx(wanted, rel=1e-3)


def test_something_must_be_trained():
  task = Level()
  task.is_frozen = lambda path: True
  with pytest.raises(UserError, match='is_frozen: got True for all'):
    make(task)


def test_two_inner_optimizers_are_refused():
  with pytest.raises(UserError, match=r'inner\.optimizer: got muon'):
    make(Level(), optimizer='muon')


def test_a_loop_without_master_weights_is_warned():
  narrow = {'w': jnp.ones(1, jnp.bfloat16)}
  assert 'w is bfloat16' in validation.low_precision_warning(narrow)
  assert not validation.low_precision_warning({'w': jnp.ones(1)})
