"""ResNet on images: its size, its statistics, its evaluation."""

from absl.testing import absltest
from absl.testing import parameterized
import jax
import numpy as np
import pytest

from diloco_jax import errors
from diloco_jax.data.images import ImageOptions
from diloco_jax.data.samples import Lease
from diloco_jax.models.resnet import ResNetOptions
from diloco_jax.tasks.image_classification import ImageClassificationTask
from diloco_jax.training.inner_optimizer import InnerOptions
from diloco_jax.training.sharding import MeshOptions
from diloco_jax.training.trainer import Trainer

SMALL = ResNetOptions(depth=10, width=4)


def parameters(tree):
  return sum(x.size for x in jax.tree.leaves(tree))


class ImageClassificationTest(parameterized.TestCase):
  @parameterized.parameters((18, 11_181_642), (34, 21_289_802))
  def test_sizes_are_those_of_the_paper(self, depth, count):
    """Of ten classes: the paper's 11.7 and 21.8 M have a thousand."""
    task = ImageClassificationTask(
      ResNetOptions(depth=depth), ImageOptions(), seed=0
    )
    params, state = jax.eval_shape(task.init, jax.random.key(0))
    self.assertEqual(parameters(params), count)
    # A mean and a variance for each layer but the head, and three projections.
    self.assertLen(jax.tree.leaves(state), 2 * (depth - 1 + 3))

  def test_unknown_depths_are_told(self):
    with self.assertRaisesRegex(errors.UserError, 'one of 10, 18, 34'):
      ResNetOptions(depth=50)

  @pytest.mark.slow
  @pytest.mark.untimed
  def test_training_and_evaluation(self):
    data = ImageOptions(size=32, batch=32)
    task = ImageClassificationTask(SMALL, data, seed=0)
    inner = InnerOptions(lr=2e-2, warmup_steps=5, total_steps=40)
    trainer = Trainer(task, inner, MeshOptions(), seed=0, batch_size=32)
    params = trainer.init()
    batches = task.batches('train', Lease(0, 1, 0, -1))
    for _ in range(40):
      params, _ = trainer.step(params, next(batches))
    statistics = jax.device_get(trainer.extra['state'])
    for x in jax.tree.leaves(statistics):
      self.assertTrue(np.isfinite(x).all())
    # The statistics are made anew for the parameters, and do as well as those
    # that training has left.
    fresh = trainer.evaluate(params, task.batches('test', None))
    own = trainer.evaluate(
      params, task.batches('test', None), trainer.extra['state']
    )
    self.assertGreater(fresh['accuracy'], 0.8)
    self.assertAlmostEqual(fresh['accuracy'], own['accuracy'], delta=0.1)
    self.assertEqual(fresh['tokens'], 360)


if __name__ == '__main__':
  absltest.main()
