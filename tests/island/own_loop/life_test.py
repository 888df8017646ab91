"""A loop's whole life with a syncer that has no model of its own."""

from concurrent import futures
import contextlib
import gc
import json
import signal
import threading
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import portpicker
import pytest

import diloco_jax
from diloco_jax import main
from diloco_jax.cli.subcommands import invite
from diloco_jax.errors import UserError
from diloco_jax.roles import client
from diloco_jax.storage import structure
from diloco_jax.transport import attachments
from diloco_jax.transport.options import TransportOptions
from tests.island.own_loop import loop
from tests.telemetry import whole_runs

pytestmark = pytest.mark.slow
AVERAGING = {'outer.lr': 1.0, 'outer.momentum': 0.0, 'sync.period': 8}


def moved(island, steps=1, **more):
  params = jax.tree.map(lambda x: x + steps, island.params)
  island.step(params, tokens=3 * steps, steps=steps, loss=1.0, **more)


def line_with(process, text):
  return next(x for x in process.stdout if text in x)


def summary(folder):
  return json.loads((folder / 'summary.json').read_text())


@pytest.mark.parametrize(
  'shards', [1, pytest.param(2, marks=pytest.mark.extended)]
)
def test_a_loop_ends_early_and_resumes_from_its_own_checkpoint(
  syncer, tmp_path, shards
):
  settings = AVERAGING | {'islands': 1, 'steps': 60, 'sync.shards': shards}
  server, first = (
    syncer(settings),
    {'w': [np.ones((2, 3), 'f')], 'b': {7: np.zeros(3, 'f')}},
  )
  line_with(server, "waiting for the first island's model")
  tx = optax.scale_by_schedule(lambda step: step)
  island = loop.connect(tmp_path, first, extra=tx.init(first))
  with ocp.StandardCheckpointer() as saver:
    saver.save(tmp_path / 'own', (island.params, island.extra))
    for _ in range(30):
      moved(
        island,
        extra=island.extra,
        state={'mean': np.float32([island.global_step])},
      )
  island.close()
  assert f'kill -INT {server.pid}' in line_with(server, 'waiting for islands')
  with pytest.raises(
    UserError, match=r'w/0 is float32\[3, 2\] here, and float32\[2, 3\]'
  ):
    loop.connect(tmp_path, first | {'w': [np.ones((3, 2), 'f')]})
  server.send_signal(signal.SIGINT)
  assert server.wait(60) == 130
  trained = diloco_jax.load(tmp_path)
  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y + 30, 1e-5),
    trained.params,
    first,
  )
  assert trained.state == {'mean': 29}

  server = syncer(settings)
  with ocp.StandardCheckpointer() as saver:
    params, extra = saver.restore(tmp_path / 'own', (first, tx.init(first)))
  island = loop.connect(tmp_path, params, extra=extra)
  assert island.extra.count == island.global_step == 30
  while not island.should_stop:
    moved(island, extra=island.extra)
    island.report(
      loss=jnp.float32(1 if island.should_stop else 2), accuracy=0.5
    )
  assert (island.stop_reason, server.wait(60)) == ('finished', 0)
  assert [
    summary(tmp_path)[x]
    for x in ('eval_loss', 'eval_accuracy', 'evaluated_step')
  ] == [1, 0.5, 60]
  np.testing.assert_allclose(
    diloco_jax.load(tmp_path).params['b'][7], island.global_step, 1e-5
  )
  if shards == 1:  # A sharded syncer cannot be replayed.
    assert main.main(['diloco_jax', 'replay', f'--workdir={tmp_path}']) == 0


def test_several_steps_per_call_keep_the_period_over_an_invitation(
  syncer, tmp_path
):
  server = syncer(
    AVERAGING
    | {'islands': 1, 'steps': 400, 'sync.period': 40, 'sync.fragments': 20},
    f'--advertise=127.0.0.1:{portpicker.pick_unused_port()}',
  )
  line_with(server, 'waiting for the first')
  invite.issue(tmp_path, 'site', tmp_path / 'site.invite')
  island = diloco_jax.connect(
    params=[np.zeros(3, 'f') for _ in range(20)],
    invite=tmp_path / 'site.invite',
  )
  while not island.should_stop:
    time.sleep(0.2)
    moved(island, 10)
  assert server.wait(60) == 0
  np.testing.assert_allclose(diloco_jax.load(tmp_path).params, 400, 1e-5)
  assert summary(tmp_path)['tokens_trained'] == 1200
  assert 36 <= summary(tmp_path)['effective_h'] <= 50


def test_lock_step_waits_for_a_loop_that_pauses(syncer, tmp_path):
  limits = {
    'sync.limits.lease_s': 3,
    'sync.limits.quorum_timeout_floor_s': 2,
    'sync.limits.report_every_s': 0.2,
  }
  server = syncer(AVERAGING | limits | {'preset': 'diloco', 'steps': 32})

  def train(steps):
    island = loop.connect(tmp_path, np.zeros(3, 'f'))
    while not island.should_stop:
      time.sleep(6 * (steps == 1 and island.global_step == 12))
      moved(island, steps)

  with futures.ThreadPoolExecutor() as pool:
    list(pool.map(train, (1, 4)))
  assert server.wait(60) == 0
  run = whole_runs.WholeRun(tmp_path)
  assert not run.kind('lapsed')
  assert [len(x['inputs']) for x in run.kind('merge')] == [2] * 4
  np.testing.assert_allclose(diloco_jax.load(tmp_path).params, 32)


def test_a_refused_model_leaves_the_syncer_waiting_even_after_a_restart(
  syncer, tmp_path
):
  server = syncer(AVERAGING)
  line_with(server, 'waiting for the first')
  address, token = (
    (tmp_path / x).read_text() for x in ('syncer.address', 'token')
  )
  with contextlib.closing(
    client.open_endpoint(address, token, TransportOptions())
  ) as endpoint:
    ask = attachments.Sender(endpoint).ask
    huge = structure.to_json(jax.ShapeDtypeStruct((10**7, 10**6), 'f'))
    assert 'GiB of memory on the syncer' in ask(0, attachments.TENSORS, huge)
    assert 'no valid list' in ask(0, attachments.TENSORS, '[[]]')
    # It leaves before it has sent the values.
    assert (
      ask(0, attachments.TENSORS, structure.to_json(np.ones(1)))
      == attachments.SEND_VALUES
    )
  with pytest.raises(UserError, match='NaN'):
    loop.connect(tmp_path, np.float32([np.nan]))
  server.kill()
  server = syncer(AVERAGING | {'islands': 1, 'steps': 8})
  island = loop.connect(tmp_path, {'w': jnp.ones(3, jnp.bfloat16)})
  while not island.should_stop:
    moved(island)
  assert server.wait(60) == 0
  np.testing.assert_array_equal(
    diloco_jax.load(tmp_path).params['w'],
    jnp.full(3, 9, jnp.bfloat16),
    strict=True,
  )


@pytest.mark.parametrize('steps', [5, 100])
def test_a_closed_island_holds_only_its_parameters(syncer, tmp_path, steps):
  syncer(AVERAGING | {'islands': 1, 'steps': 16})
  size, threads = 1 << 14, set(threading.enumerate())
  island = loop.connect(tmp_path, np.zeros(size, 'f'))
  while not island.should_stop and island.global_step < steps:
    moved(island, 1)
  island.close()
  large = [x for x in jax.live_arrays() if x.size == size]
  assert len({x.unsafe_buffer_pointer() for x in large}) == 1
  for thread in set(threading.enumerate()) - threads:
    thread.join(10)
    assert not thread.is_alive()
  del island, large
  gc.collect()
