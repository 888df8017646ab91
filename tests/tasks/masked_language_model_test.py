"""The masked language model: what is hidden, and what counts."""

from absl.testing import absltest
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax.models.transformer import ModelOptions
from diloco_jax.tasks.masked_language_model import MaskedDataOptions
from diloco_jax.tasks.masked_language_model import MaskedLanguageModelTask

MODEL = ModelOptions(width=16, depth=1, heads=2)
MASK = MODEL.vocab - 1


def make_task(chosen=0.15):
  return MaskedLanguageModelTask(
    MODEL, MaskedDataOptions(sequence=16, batch=2, chosen=chosen), seed=0
  )


class MaskedLanguageModelTest(absltest.TestCase):
  def test_shares_are_those_of_the_paper(self):
    tokens = jnp.full((400, 500), 7, jnp.int32)
    shown, chosen = make_task().hide(tokens, jax.random.key(0))
    np.testing.assert_array_equal(shown[~chosen], 7)
    self.assertAlmostEqual(float(chosen.mean()), 0.15, delta=0.005)
    replaced = np.asarray(shown[chosen])
    self.assertAlmostEqual((replaced == MASK).mean(), 0.8, delta=0.01)
    self.assertAlmostEqual((replaced == 7).mean(), 0.1, delta=0.01)

  def test_only_chosen_tokens_count(self):
    """With other tokens the loss is that of a row of its own."""
    task = make_task(chosen=1.0)
    params, _ = jax.jit(task.init)(jax.random.key(0))
    tokens = np.random.default_rng(0).integers(0, 250, (2, 17)).astype(np.int32)
    mask = np.zeros((2, 16), bool)
    mask[0, 3] = True
    key = jax.random.key(1)
    batch = {'tokens': tokens, 'mask': mask}

    @jax.jit
    def look(params):
      shown, _ = task.hide(jnp.asarray(tokens[:, 1:]), key)
      return task.loss(params, {}, batch, key, True)[0], task.logits(
        params, shown
      )

    loss, logits = look(params)
    logits = np.asarray(logits, np.float64)[0, 3]
    want = np.log(np.exp(logits).sum()) - logits[tokens[0, 4]]
    self.assertAlmostEqual(float(loss), want, places=4)

  @pytest.mark.integration
  def test_the_batch_changes_nothing_in_an_evaluation(self):
    task = make_task(chosen=0.5)
    params, _ = jax.jit(task.init)(jax.random.key(0))
    row = np.random.default_rng(0).integers(0, 250, (1, 17)).astype(np.int32)

    @jax.jit
    def loss(tokens):
      batch = {'tokens': tokens}
      return task.loss(params, {}, batch, jax.random.key(0), False)[0]

    self.assertAlmostEqual(
      float(loss(row)), float(loss(np.repeat(row, 3, axis=0))), places=5
    )

  def test_every_position_sees_both_sides(self):
    task = make_task()
    params, _ = jax.jit(task.init)(jax.random.key(0))
    tokens = np.arange(16, dtype=np.int32)[None]
    logits = jax.jit(task.logits)
    before = np.asarray(logits(params, tokens))
    after = np.asarray(logits(params, np.where(tokens == 8, 99, tokens)))
    self.assertTrue(np.all(np.any(after != before, axis=-1)))


if __name__ == '__main__':
  absltest.main()
