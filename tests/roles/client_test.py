"""`diloco_jax.connect`: somebody else's training loop as an island."""

import pathlib
import threading

from absl.testing import absltest
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.errors import UserError
from diloco_jax.host.clock import RealClock
from diloco_jax.island.hook import JoinError
from diloco_jax.roles.syncer import Syncer
from diloco_jax.runs import assembly
from diloco_jax.runs.directory import discovery
from diloco_jax.telemetry.analysis import reader
from diloco_jax.transport import grpc
from tests import run_folder

TOKEN = 'right'


class ConnectTest(absltest.TestCase):
  def start_syncer(self, steps, islands=1):
    config = config_lib.default_config()
    config.islands = islands
    config.steps = steps
    config.model.width, config.model.depth, config.model.heads = 16, 1, 2
    config.sync.fragments, config.sync.period = 2, 2
    config.outer.momentum = 0.0
    config.metrics.tensorboard = False
    folder = pathlib.Path(self.create_tempdir().full_path)
    run = config_lib.resolve(config)
    task = assembly.make_task(run)
    planned = assembly.layout(run, assembly.param_shapes(task, run.seed))
    run_folder.make(planned.run, folder)
    endpoint = grpc.serve('127.0.0.1:0', TOKEN)
    syncer = Syncer(
      planned,
      task,
      workdir=folder,
      endpoint=endpoint,
      clock=RealClock(discovery.started_wall_s(folder)),
    )
    thread = threading.Thread(target=syncer.run)
    thread.start()
    self.addCleanup(thread.join)
    self.addCleanup(syncer.stop, 'interrupted')
    return endpoint.address, syncer, assembly.start_params(task, run.seed)

  def test_a_loop_of_three_lines_is_an_island(self):
    address, syncer, start = self.start_syncer(steps=12)
    ours = jax.tree.map(jnp.zeros_like, start)
    move = jax.jit(lambda tree: jax.tree.map(lambda x: x + 0.25, tree))

    island = diloco_jax.connect(address, ours, token=TOKEN, timeout_s=60)
    params = island.params
    # The syncer has a task, so its parameters count and not ours.
    jax.tree.map(np.testing.assert_array_equal, params, start)
    steps = 0
    losses = (None, np.float32(1.0), np.ones(()), 1.0, jnp.ones(()))
    while not island.should_stop:
      # Figures of NumPy are figures too.
      loss = losses[steps % len(losses)]
      params = island.step(move(params), tokens=np.int64(10), loss=loss)
      steps += 1

    self.assertEqual(island.index, 0)
    self.assertEqual(island.stop_reason, 'finished')
    self.assertGreaterEqual(steps, 12)
    self.assertEqual(island.start.samples.lane, 0)
    for thread in threading.enumerate():
      if thread.name == 'island':
        thread.join()
    # Every step adds 1/4 to every value: with one island, lr 1 and no
    # momentum Θ is the start plus what was merged, up to f32 rounding.
    final = syncer.final_parameters()
    moved = jax.tree.map(lambda x, y: np.asarray(x) - y, final, start)
    for leaf in jax.tree.leaves(moved):
      np.testing.assert_allclose(leaf, leaf.flat[0], atol=1e-4)
      self.assertBetween(leaf.flat[0], 0.25 * 12 - 1e-4, 0.25 * steps + 1e-3)

  @pytest.mark.integration
  def test_a_loop_logs_its_own_metrics(self):
    address, _, start = self.start_syncer(steps=12)
    folder = pathlib.Path(self.create_tempdir('own').full_path)
    island = diloco_jax.connect(
      address, start, token=TOKEN, timeout_s=60, workdir=folder
    )
    params, metrics, steps = island.params, {'learning_rate': 0.5}, 0
    while not island.should_stop:
      steps += 1
      metrics['count'] = jnp.asarray(steps)  # The loop reuses its dict.
      params = island.step(params, tokens=1, loss=1.0, metrics=metrics)
    rows = reader.read_rows(folder / 'metrics/island_0.jsonl')
    self.assertEqual(rows[-1]['step'], steps)
    for row in rows:
      self.assertEqual(row['train_count'], row['step'] - (row['steps'] - 1) / 2)
      self.assertEqual(row['learning_rate'], 0.5)

  @pytest.mark.integration
  def test_a_parameter_that_is_no_number_ends_it(self):
    # The loss may not tell, where it does not depend on that parameter.
    address, _, start = self.start_syncer(steps=100_000)
    ours = jax.tree.map(jnp.asarray, start)
    island = diloco_jax.connect(address, ours, token=TOKEN, timeout_s=60)
    first, *rest = jax.tree.leaves(island.params)
    spoiled = jax.tree.unflatten(
      jax.tree.structure(start), [first.at[0].set(jnp.nan), *rest]
    )
    while not island.should_stop:
      copied = jax.tree.map(jnp.copy, spoiled)
      island.step(copied, tokens=1, loss=jnp.float32(1.0))
    self.assertEqual(island.stop_reason, 'unhealthy')

  @pytest.mark.integration
  def test_a_loss_that_is_no_number_ends_it_only_with_the_parameters(self):
    address, _, start = self.start_syncer(steps=100_000)
    island = diloco_jax.connect(address, start, token=TOKEN, timeout_s=60)
    params = island.params
    for loss in (1.0, np.nan, np.inf, 1.0):
      params = island.step(params, tokens=1, loss=loss)
    self.assertEqual((island.steps_skipped, island.should_stop), (2, False))
    spoiled = jax.tree.map(lambda x: x * np.nan, params)
    island.step(spoiled, tokens=1, loss=np.nan)
    self.assertEqual(island.stop_reason, 'unhealthy')

  @pytest.mark.integration
  def test_one_that_gives_up_leaves_no_thread(self):
    address, _, start = self.start_syncer(steps=4, islands=2)
    ours = jax.tree.map(jnp.asarray, start)
    with self.assertRaisesRegex(JoinError, 'within 1 s'):
      diloco_jax.connect(address, ours, token=TOKEN, timeout_s=1.0)
    names = [x.name for x in threading.enumerate()]
    self.assertNotIn('island', names)

  @pytest.mark.integration
  def test_another_layout_is_one_line(self):
    address, _, start = self.start_syncer(steps=4)
    other = jax.tree.map(lambda x: jnp.zeros((*x.shape, 2)), start)
    with self.assertRaisesRegex(UserError, r'embed is float32\[256, 16, 2'):
      diloco_jax.connect(address, other, token=TOKEN, timeout_s=60)

  def test_a_wrong_token_is_one_line(self):
    address, _, start = self.start_syncer(steps=4)
    ours = jax.tree.map(jnp.asarray, start)
    with self.assertRaisesRegex(UserError, 'token was refused'):
      diloco_jax.connect(address, ours, token='wrong', timeout_s=60)


if __name__ == '__main__':
  absltest.main()
