"""Mistakes in a user's own code: each is one line that names the place."""

import itertools
import pathlib

from absl.testing import absltest
from absl.testing import parameterized
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.errors import UserError
from diloco_jax.training import validation
from diloco_jax.training.inner_optimizer import InnerOptions
from diloco_jax.training.sharding import MeshOptions
from diloco_jax.training.trainer import Trainer

ROOT = pathlib.Path(__file__).resolve().parents[2]
ROWS = 4


class OwnTask:
  """A line through points; what it gives can be replaced."""

  def __init__(self, **replaced):
    self._replaced = replaced

  def _own(self, name, value, *args):
    return self._replaced[name](*args) if name in self._replaced else value

  def init(self, key):
    made = {'slope': jnp.ones((2,)), 'offset': jnp.ones(())}, {'seen': 0.0}
    return self._own('init', made, key)

  def loss(self, params, state, batch, key, train):
    del key, train
    y = batch['x'] @ params['slope'] + params['offset']
    made = jnp.mean((y - batch['y']) ** 2), (state, {})
    return self._own('loss', made, y, state)

  def batches(self, split, lease):
    del split, lease
    batch = {'x': np.ones((ROWS, 2), np.float32), 'y': np.ones(ROWS)}
    return self._own('batches', itertools.repeat(batch), batch)


def lines_of(error):
  return [str(problem) for problem in error.problems]


def shared(key):
  del key
  x = jnp.ones((2,))
  return {'slope': x, 'offset': x}, {}


class TaskTest(parameterized.TestCase):
  def compile(self, task, accumulate=1):
    trainer = Trainer(
      task,
      InnerOptions(accumulate=accumulate),
      MeshOptions(),
      seed=0,
      batch_size=accumulate,
      devices=jax.devices()[:1],
    )
    trainer.compile(next(iter(task.batches('train', None))))
    return trainer

  def problems(self, accumulate=1, **replaced):
    with self.assertRaises(UserError) as caught:
      self.compile(OwnTask(**replaced), accumulate)
    return lines_of(caught.exception)

  def test_a_task_that_fits(self):
    task = OwnTask()
    trainer = self.compile(task, accumulate=2)
    batch = next(iter(task.batches('train', None)))
    _, loss = trainer.step(trainer.init(), batch)
    self.assertTrue(np.isfinite(loss))

  @parameterized.parameters(
    (lambda key: {'w': jnp.ones(2)}, r'task.init: got dict; expected a pair'),
    (lambda key: ({}, {}), r'task.init: got no parameters'),
    (
      lambda key: ({'w': jnp.ones(2), 'steps': jnp.arange(3)}, {}),
      r'task.init, steps: got int32\[3\]; expected an array of floating',
    ),
    (
      lambda key: ({'w': 1.0}, {}),
      r'task.init, w: got float; expected an array',
    ),
    (shared, r'task.init, slope: got the same array as offset; expected'),
    (
      lambda key: ({'a': {'b': jnp.ones(2)}, 'a/b': jnp.ones(2)}, {}),
      r'task.init, a/b: got two parameters; expected one a path',
    ),
  )
  def test_parameters(self, init, line):
    (found,) = self.problems(init=init)
    self.assertRegex(found, line)

  @parameterized.parameters(
    (
      lambda y, state: (y, (state, {})),
      r'task.loss: got float32\[4\]; expected a floating point scalar',
    ),
    (lambda y, state: y.mean(), r'task.loss: .*expected \(loss, \(state, met'),
    (
      lambda y, state: (y.mean(), (state, {'hits': y > 0})),
      r'task.loss, metric hits: got bool\[4\]; expected a scalar',
    ),
    (
      lambda y, state: (y.mean(), ({'seen': y}, {})),
      r'task.loss, state, seen: got float32\[4\]; expected float32\[\]',
    ),
  )
  def test_loss(self, loss, line):
    (found,) = self.problems(loss=loss)
    self.assertRegex(found, line)

  def test_the_page_shows_the_lines_as_they_are(self):
    trainer = self.compile(OwnTask())
    trainer.state = trainer.state._replace(step=1000)
    short = {'x': np.ones((ROWS - 1, 2), np.float32), 'y': np.ones(ROWS)}
    with self.assertRaises(UserError) as caught:
      trainer.step(trainer.init(), short)
    counted = {'w': jnp.ones(2), 'steps': jnp.arange(3)}, {}
    page = (ROOT / 'docs' / 'tasks.md').read_text('utf-8')
    for line in (
      *self.problems(loss=lambda y, state: (y, (state, {}))),
      *self.problems(init=lambda key: counted),
      *lines_of(caught.exception),
    ):
      with self.subTest(line):
        self.assertIn(f'\n{line}\n', page)

  def test_every_array_of_a_batch_divides(self):
    found = self.problems(accumulate=3)
    self.assertLen(found, 2)
    self.assertRegex(
      found[0], r'task.batches, x: got float32\[4, 2\]; .*a multiple of 3'
    )

  @pytest.mark.integration
  def test_a_whole_run_ends_with_the_line(self):
    """Of a batch that is shorter at step 30, and of batches that end."""

    def shorter(batch):
      less = jax.tree.map(lambda x: x[:-1], batch)
      yield from itertools.repeat(batch, 30)
      yield less

    config = config_lib.default_config()
    config.islands, config.steps, config.data.batch = 1, 100, ROWS
    config.metrics.tensorboard = False
    cases = {
      shorter: r'task.batches, step 30, x: got float32\[3, 2\]; expected '
      r'float32\[4, 2\], as in the first one',
      lambda batch: itertools.repeat(batch, 30): 'expected batches without end',
    }
    for runtime in ('threads', 'virtual'):
      for batches, line in cases.items():
        with (
          self.subTest(f'{runtime}: {line}'),
          self.assertRaisesRegex(UserError, line),
        ):
          diloco_jax.run(OwnTask(batches=batches), config, runtime=runtime)


class StepTest(absltest.TestCase):
  """What a loop of one's own hands over."""

  def test_each_is_named(self):
    like = {'w': jnp.ones((2, 3)), 'b': jnp.ones(3)}
    validation.check_step(like, jnp.float32(1), 8, like)
    validation.check_step(like, None, np.int64(8), like)
    wrong = {'w': like['w'].astype(jnp.bfloat16), 'opt': {'b': like['b']}}
    with self.assertRaises(UserError) as caught:
      validation.check_step(wrong, jnp.ones(8), jnp.ones(()), like)
    wheres = [problem.where for problem in caught.exception.problems]
    self.assertEqual(
      wheres,
      [
        'island.step, params, b', 'island.step, params, opt/b',
        'island.step, params, w', 'island.step, loss', 'island.step, tokens',
      ],
    )  # fmt: skip


if __name__ == '__main__':
  absltest.main()
