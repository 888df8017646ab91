"""A batch whose loss or gradient is not finite changes nothing."""

import itertools
import math

from flax import nnx
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax.island import inflight
from diloco_jax.runs.corpus import held_out
from diloco_jax.tasks import NnxTask
from diloco_jax.training import skipping
from tests.training.own_task_test import BATCH
from tests.training.own_task_test import MASK
from tests.training.own_task_test import Level
from tests.training.own_task_test import make

X = np.random.default_rng(0).normal(0.5, 0.25, (8, 3)).astype(np.float32)
POISONED = np.where(np.arange(8)[:, None] == 5, np.float32('nan'), X)


def normalizing(batches=()):
  """With zeros as input, the loss is finite and its gradient is not."""
  return NnxTask(
    lambda rngs: nnx.BatchNorm(3, rngs=rngs),
    lambda model, x: jnp.sqrt(jnp.mean(model(x) ** 2)),
    lambda split, lease: iter(batches),
  )


@pytest.mark.parametrize('parts', [1, 2])
def test_a_bad_batch_leaves_all_state_as_it_was(parts):
  trainer = make(normalizing(), accumulate=parts, warmup_steps=0)

  def values(params):
    tree = params, trainer.extra['optimizer'], trainer.extra['state']
    return [np.array(x) for x in jax.tree.leaves(tree)]

  params = trainer.init()
  for bad in (0 * X, POISONED, X * np.float32('inf')):
    before = values(params)
    params, loss = trainer.step(params, bad)
    assert math.isnan(loss)
    np.testing.assert_equal(values(params), before)
    params, loss = trainer.step(params, X)
    assert math.isfinite(loss)
    assert not all(map(np.array_equal, values(params), before))


def test_statistics_are_estimated_without_bad_batches():
  batches = itertools.cycle([POISONED, X, X])
  trainer = make(normalizing(batches))
  state = trainer.state_for(trainer.init())
  np.testing.assert_allclose(state['mean'], X.mean(0), rtol=1e-3)
  np.testing.assert_allclose(state['var'], X.var(0), rtol=1e-3)


def test_a_bad_held_out_batch_is_left_out_unless_most_are_bad(capsys):
  trainer = make(Level())
  params, bad = trainer.init(), {**BATCH, 'y': BATCH['y'] * np.nan}
  clean = trainer.evaluate(params, [BATCH, BATCH])
  for _ in range(2):
    found = trainer.evaluate(params, [BATCH, bad, BATCH])
    assert found == {**clean, 'skipped_batches': 1}
  assert capsys.readouterr().err.count('the first is number 1') == 1
  mixture = held_out.Selection({}, {'a': 0.5, 'b': 0.5})
  for pair in ((found, clean), (clean, found)):
    both = mixture.combine(dict(zip('ab', pair, strict=True)))
    assert (both['skipped_batches'], both['loss']) == (1, clean['loss'])
  diverged = trainer.evaluate(params, [bad, BATCH, bad])
  assert math.isnan(diverged['loss'])
  assert diverged['tokens'] == 3 * MASK.sum()


def test_only_consecutive_skips_are_divergence():
  skips = skipping.Skips()
  for _ in range(3):
    skips.applied()
    for _ in range(skipping.CONSECUTIVE_MAX - 1):
      skips.skipped('here')
  with pytest.raises(skipping.DivergedError, match='in 10 consecutive steps'):
    skips.skipped('here')


def test_every_step_is_seen_when_several_finish_together():
  seen = []
  steps = inflight.Unfinished(2, on_finished=lambda x: seen.append(x.step))
  for step in (1, 2, 3):
    steps.add(inflight.Mark(step, 0, jnp.zeros(()), True))
  steps.settle(all_of_them=True)
  assert seen == [1, 2, 3]


def test_the_step_keeps_no_second_copy_of_its_state():
  task = NnxTask(
    lambda rngs: nnx.Linear(256, 256, rngs=rngs),
    lambda model, x: jnp.mean(model(x) ** 2),
    lambda split, lease: iter(()),
  )
  step = make(task).compile(np.ones((8, 256), np.float32))
  gradient_bytes = 4 * 256 * 256  # The state is three times as large.
  assert step.memory_analysis().temp_size_in_bytes < 2.5 * gradient_bytes
