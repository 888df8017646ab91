"""An evaluator that was started by hand, when its syncer does not return."""

import threading
from unittest import mock

import pytest

from diloco_jax import config as config_lib
from diloco_jax.host.clock import RealClock
from diloco_jax.island.evaluator import Evaluator
from diloco_jax.roles import process
from diloco_jax.roles.syncer import Syncer
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runtimes.processes import join
from diloco_jax.telemetry.process_table import EXIT_RESTART
from diloco_jax.transport import grpc
from tests import run_folder

pytestmark = pytest.mark.integration


def test_an_evaluator_gives_up(tmp_path, monkeypatch):
  config = config_lib.default_config()
  config.model.width, config.model.depth, config.model.heads = 16, 1, 2
  config.sync.fragments, config.sync.period = 2, 2
  config.sync.limits.alone_s = 0.1
  config.metrics.tensorboard = False
  run = config_lib.resolve(config)
  task = assembly.make_task(run)
  planned = assembly.layout(run, assembly.param_shapes(task, run.seed))
  folder, token = tmp_path / 'run', tmp_path / 'token'
  token.write_text('secret')
  run_folder.make(planned.run, folder)
  endpoint = grpc.serve('127.0.0.1:0', 'secret')
  syncer = Syncer(
    planned, task, workdir=folder, endpoint=endpoint, clock=RealClock()
  )
  thread = threading.Thread(target=syncer.run)
  thread.start()
  begin = Evaluator.begin

  def begin_and_lose_syncer(evaluator):
    begin(evaluator)
    syncer.stop(process.TERMINATED)
    thread.join()
    endpoint.close()

  monkeypatch.setattr(Evaluator, 'begin', begin_and_lose_syncer)
  monkeypatch.setattr(process, 'on_signals', lambda _: None)
  try:
    with mock.patch.object(join.logs, 'tell') as tell:
      code = join.evaluate(endpoint.address, token, workdir=tmp_path / 'own')
  finally:
    syncer.stop(process.TERMINATED)
    thread.join()
  assert code == EXIT_RESTART
  assert 'the syncer has been unreachable' in str(tell.call_args_list)
  assert not RunDir(tmp_path / 'own').evaluator_metrics.read_text()
