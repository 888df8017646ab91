"""A data worker that hangs: its island waits, and nobody else does."""

import itertools
import os
import pathlib
import time

from absl.testing import absltest
import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax.data import samples
from tests.runtimes.threads_test import make_config

STALL_S = 2.0
HANGS = 1  # this island's worker


class Source:
  """Points of a line; the hundredth that a worker reads never comes, once."""

  def __init__(self, mark):
    self._mark = mark  # a file that tells that it has happened; None: never
    self._home = os.getpid()
    self._read = 0

  def __len__(self):
    return 10_000

  def __getitem__(self, index):
    if self._mark is not None and os.getpid() != self._home:
      self._read += 1
      if self._read == 100 and not self._mark.exists():
        self._mark.touch()
        time.sleep(3600)
    x = np.float32(index / len(self))
    return {'x': x, 'y': 2 * x}


class LineTask:
  """One number to find."""

  def __init__(self, mark):
    self._mark = mark

  def init(self, key):
    del key
    return {'a': jnp.zeros((1,)), 'b': jnp.zeros((1,)), 'c': jnp.ones((3,))}, {}

  def loss(self, params, state, batch, key, train):
    del key, train
    found = batch['x'] * params['a'] + params['b']
    return jnp.mean((found - batch['y']) ** 2), (state, {})

  def batches(self, split, lease):
    lease = lease or samples.Lease(0, 1, 0, -1)
    mark = self._mark if lease.lane == HANGS else None
    made = samples.Batches(Source(mark), 4, lease, seed=0)
    return itertools.islice(made, 2) if split == 'test' else made


@pytest.mark.slow
class DataWorkersTest(absltest.TestCase):
  def test_a_hung_worker_delays_its_own_island_alone(self):
    mark = pathlib.Path(self.create_tempdir().full_path) / 'hung'
    result = diloco_jax.run(
      LineTask(mark),
      make_config(
        steps=2000, sync__quorum=1, data__workers=1, data__stall_s=STALL_S
      ),
      runtime='threads',
    )
    self.assertTrue(mark.exists())
    rows = {k: result.history[f'island_{k}'] for k in range(2)}
    self.assertEqual([x[-1]['data_restarts'] for x in rows.values()], [0, 1])

    # The longest time without a step of the one, in steps of the other.
    def trained(index):
      return [x for x in rows[index] if x['steps']]

    begins, ends = max(
      ((a['t_s'], b['t_s']) for a, b in itertools.pairwise(trained(HANGS))),
      key=lambda gap: gap[1] - gap[0],
    )
    self.assertGreater(ends - begins, STALL_S)
    meanwhile = sum(x['steps'] for x in trained(0) if begins < x['t_s'] < ends)
    # A step takes 10 ms; half of them, since two islands share the cores.
    self.assertGreater(meanwhile, (ends - begins) / 0.02)


if __name__ == '__main__':
  absltest.main()
