"""A newcomer on another disk gets the model state from the syncer if no peer is live."""

from concurrent import futures
import shutil
import threading
import time

import jax
import pytest

import diloco_jax
from diloco_jax import launch
from diloco_jax.cli.subcommands import invite
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.roles import process
from diloco_jax.runtimes.processes import hosts
from tests.runtimes.virtual import trial
from tests.traces import returning_test

pytestmark = pytest.mark.integration


class Noting(returning_test.Counting):
  def __init__(self, config, fails):
    super().__init__(config)
    self.seen, self._fails = [], fails

  def loss(self, params, state, batch, key, train):
    if train:
      jax.debug.callback(lambda x: self.seen.append(int(x)), state['steps'])
    return super().loss(params, state, batch, key, train)

  def _training(self, lease):
    for batch in super()._training(lease):
      if len(self.seen) > 8 and self._fails():
        raise UserError([Problem('data', 'a lost disk', '', '')])
      time.sleep(0.01)
      yield batch


@pytest.mark.parametrize('is_kept', [True, False])
def test_a_remote_newcomer_without_a_peer(
  is_kept, tmp_path, monkeypatch, capsys
):
  port = hosts.free_port('127.0.0.1')
  config = trial.config(**{
    'islands': 1, 'steps': 400, 'launch.runtime': 'processes', 'launch.port': port,
    'metrics.status_port': -1, 'metrics.eval_every_s': 0.0, 'sync.reconnect_s': 0.2,
  })  # fmt: skip
  config.task = 'tests.traces.returning_test:Counting'
  run, is_up = diloco_jax.config.resolve(config), threading.Event()
  monkeypatch.setattr(process, 'on_signals', lambda _: is_up.set())
  first = Noting(run, (tmp_path / 'island_state').exists)
  second = Noting(run, lambda: False)
  with futures.ThreadPoolExecutor() as pool:
    address, file = f'127.0.0.1:{port}', tmp_path / 'site.invite'
    syncer = pool.submit(launch.serve, run, tmp_path, advertise=address)
    assert is_up.wait(120), syncer.result(0)
    invite.issue(tmp_path, 'site', file)
    with pytest.raises(UserError):
      launch.join(invite=file, task=first)
    if not is_kept:
      shutil.rmtree(tmp_path / 'island_state')
    assert [launch.join(invite=file, task=second), syncer.result()] == [0, 0]
  assert (second.seen[0] >= 8) == is_kept
  assert ('the initial model state' in capsys.readouterr().err) != is_kept
