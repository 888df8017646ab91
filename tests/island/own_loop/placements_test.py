"""Any placement that works alone works as an island."""

import json
import signal
import time

import jax
import numpy as np
import portpicker
import pytest

import diloco_jax
from tests.island.own_loop import loop
from tests.telemetry import whole_runs

pytestmark = pytest.mark.slow


def island(start, name, folder, index, **variables):
  """Starts the processes of an island; a name that ends in * has two."""
  words = loop.__file__, name.rstrip('*'), folder, index
  if not name.endswith('*'):
    return [start(*words, **variables)]
  port = portpicker.pick_unused_port()
  return [start(*words, port, rank, **variables) for rank in range(2)]


def numpy_diloco(rounds, period, rate, momentum):
  theta = loop.drawn(0)
  velocity, *traces = (jax.tree.map(np.zeros_like, theta) for _ in range(3))
  for _ in range(rounds):
    ends = [theta, theta]
    for k in [0, 1] * period:
      ends[k], traces[k] = loop.update(ends[k], traces[k], loop.drawn(1 + k))
    for name in theta:
      delta = theta[name] - (ends[0][name] + ends[1][name]) / 2
      velocity[name] = momentum * velocity[name] + delta
      theta[name] = theta[name] - rate * (delta + momentum * velocity[name])
  return theta, traces


@pytest.mark.parametrize(
  'names',
  [
    'pmap pmap_broadcast',
    'explicit set_mesh',
    'shard_map sharded_batch',
    'fsdp* uncommitted',
    'pmap* sharded_by_the_step',
    'pmap_broadcast* numpy',
  ],
)
def test_two_islands_in_lock_step_equal_numpy(names, start, syncer, tmp_path):
  settings = {
    'preset': 'diloco',
    'steps': 12,
    'sync.period': 4,
    'outer.lr': 0.7,
    'outer.momentum': 0.9,
  }
  processes = [syncer(settings | {'sync.limits.lease_s': 300})]
  for k, name in enumerate(names.split()):
    processes += island(start, name, tmp_path, k)
  for process in reversed(processes):
    assert process.wait(600) == 0
  trained, (theta, traces) = (
    diloco_jax.load(tmp_path),
    numpy_diloco(3, 4, 0.7, 0.9),
  )
  for name, x in theta.items():
    np.testing.assert_allclose(trained.params[name], x, atol=1e-5, strict=True)
  assert any(np.allclose(trained.state['b'], x['b'], atol=1e-5) for x in traces)
  assert (
    json.loads((tmp_path / 'summary.json').read_text())['tokens_trained']
    == 2 * 12 * 4
  )


def test_pmap_and_fsdp_share_a_run_with_int4_and_survive_kills(
  start, syncer, tmp_path
):
  def wait_for_joint_merges(count):
    def joint():
      return sum(
        len(x['inputs']) == 2
        for x in whole_runs.WholeRun(tmp_path).kind('merge')
      )

    wanted, until = joint() + count, time.monotonic() + 120
    while joint() < wanted:
      assert time.monotonic() < until
      time.sleep(1)

  server = syncer(
    {
      'steps': 10**6,
      'sync.period': 8,
      'sync.fragments': 4,
      'sync.upload': 'int4',
      'sync.download': 'int4',
      'outer.momentum': 0.0,
      'sync.merge': 'mean',
    }
  )
  names = 'pmap', 'fsdp*'
  islands = [
    island(start, x, tmp_path, k, PAUSE_S='0.05') for k, x in enumerate(names)
  ]
  assert json.loads(
    next(x for x in islands[0][0].stdout if x.startswith('["'))
  ) == ['fresh', 0]
  for k, name in enumerate(names):  # Each takes the other's optimizer state.
    wait_for_joint_merges(8)
    for process in islands[k]:
      process.kill()
    islands[k] = island(start, name, tmp_path, k, PAUSE_S='0.05')
    for process in islands[k]:
      entry, step = json.loads(
        next(x for x in process.stdout if x.startswith('["'))
      )
      assert entry == 'peer_state' and step > 8
  wait_for_joint_merges(48)
  server.send_signal(signal.SIGINT)
  assert [x.wait(120) for x in (server, *islands[0], *islands[1])] == [
    130,
    0,
    0,
    0,
  ]
  for name, x in diloco_jax.load(tmp_path).params.items():
    one, two = loop.drawn(1)[name], loop.drawn(2)[name]
    # Either island alone would end at half of the targets' distance.
    assert np.linalg.norm(x - (one + two) / 2) < 0.3 * np.linalg.norm(one - two)
