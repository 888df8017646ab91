"""An island evaluates the global model as the evaluator would."""

import json
import os
import signal
import subprocess
import sys
import time
from unittest import mock

import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.cli.subcommands import evaluate
from diloco_jax.config.builtin import lm_1b
from diloco_jax.config.builtin import tiny
from diloco_jax.roles import island_evaluation
from diloco_jax.runs import assembly
from diloco_jax.runtimes.processes import hosts
from diloco_jax.runtimes.processes import runtime
from tests.telemetry import whole_runs

pytestmark = pytest.mark.integration

SETTINGS = {
  'islands': 2,
  'steps': 120,
  'launch.step_floor_ms': 20,
  'checkpoint.every_s': 30,
  'metrics.eval_on': 'island',
  'metrics.eval_every_steps': 30,
  'metrics.status_port': -1,
  'metrics.eval_tokens': 1024,
  'metrics.final_eval_tokens': 1024,
}


def check(folder):
  rows = whole_runs.WholeRun(folder).evaluator
  assert [x['final'] for x in rows] == [False] * (len(rows) - 1) + [True]
  assert len(rows) > 1 and all('island' in x for x in rows)
  for step, loss in (
    (None, rows[-1]['eval_loss']),
    ('best', min(x['eval_loss'] for x in rows)),
  ):
    assert evaluate.evaluate(folder, step=step)['loss'] == pytest.approx(
      loss, rel=1e-5
    )
  return rows


def test_only_a_large_model_is_evaluated_on_an_island():
  runs = [config_lib.resolve(x.get_config()) for x in (tiny, lm_1b)]
  assert [
    assembly.evaluates_on_island(x, assembly.make_task(x)) for x in runs
  ] == [False, True]


def test_the_same_model_is_not_evaluated_again_while_a_run_waits():
  config, sender = tiny.get_config(), mock.Mock()
  config.metrics.eval_every_s = 1e-9
  island = mock.Mock(
    global_step=5, finished_step=0, finished_tokens=0, step_time_s=0.0
  )
  schedule = island_evaluation.Schedule(
    config_lib.resolve(config), None, None, island,
    sender=sender, peers=None, on_progress=str, should_leave=str,
  )  # fmt: skip
  for island.global_step, claims in (5, 0), (6, 1):
    schedule.after_step()
    assert sender.post.call_count == claims


def test_a_long_callback_keeps_the_heartbeat_and_computes_on_the_host():
  calls = mock.MagicMock()
  clock = mock.Mock(**{'monotonic.return_value': 0.0})
  island = mock.Mock(**{'global_model.return_value': (1, {})})
  sender = mock.Mock(**{'post.return_value.result.return_value': ''})
  schedule = island_evaluation.Schedule(
    config_lib.resolve(tiny.get_config()), None, mock.Mock(), island,
    sender=sender, peers=mock.Mock(is_alone=False), on_progress=calls.beat,
    should_leave=str,
  )  # fmt: skip

  def on_evaluation(measured, *_):
    clock.monotonic.return_value = 3600.0
    beat, _ = heartbeat.repeated.call_args.args
    beat()
    return measured

  schedule._measure = lambda *_: {'loss': 1.0, 'tokens': 1, 'capped': False}
  schedule._send_model_state = str
  schedule._callback.on_evaluation = on_evaluation
  heartbeat = mock.MagicMock()
  with mock.patch.multiple(
    island_evaluation, time=clock, heartbeat=heartbeat, placing=calls
  ):
    schedule.finish()
  names = [name for name, _, _ in calls.mock_calls]
  assert names[-3:] == ['on_host().__enter__', 'beat', 'on_host().__exit__']


def test_the_final_loss_is_that_of_the_export_and_not_of_a_broadcast(tmp_path):
  config = tiny.get_config()
  config.update_from_flattened_dict(
    SETTINGS | {'steps': 12, 'sync.download': 'int4', 'inner.lr': 0.05}
  )
  result = diloco_jax.run(assembly.make_task(config), config, workdir=tmp_path)
  assert 'island' in result.history['evaluator'][-1]
  assert result.summary['eval_loss'] == pytest.approx(
    evaluate.evaluate(tmp_path)['loss'], rel=1e-6
  )


@pytest.mark.slow
def test_accelerators_evaluate_periodically_and_then_the_export(
  tmp_path, monkeypatch
):
  class Accelerators(hosts.Hosts):
    shares_devices, has_accelerators = False, True

  config = tiny.get_config()
  config.update_from_flattened_dict(
    SETTINGS | {'metrics.eval_on': 'auto', 'sync.download': 'int4'}
  )
  config.launch.runtime, config.islands = 'processes', 1
  monkeypatch.setattr(assembly, '_SLOW_EVALUATION_FLOPS', 0)
  assert not runtime.train_on(
    config_lib.resolve(config), tmp_path, Accelerators()
  )
  *periodic, final = whole_runs.WholeRun(tmp_path).evaluator
  assert periodic and all('island' in x and not x['final'] for x in periodic)
  assert final['final'] and final['sample'] and 'island' not in final
  assert final['eval_loss'] == pytest.approx(
    evaluate.evaluate(tmp_path)['loss'], rel=1e-6
  )


def test_one_island_evaluates_in_threads(tmp_path):
  config = tiny.get_config()
  config.update_from_flattened_dict(SETTINGS)
  diloco_jax.run(
    assembly.make_task(config_lib.resolve(config)), config, workdir=tmp_path
  )
  assert len({x['island'] for x in check(tmp_path)}) == 1


def train(folder, settings):
  flags = [f'--config.{k}={x}' for k, x in (SETTINGS | settings).items()]
  return subprocess.Popen(
    [
      sys.executable,
      '-m',
      'diloco_jax',
      'train',
      '--config=tiny',
      '--config.launch.runtime=processes',
      f'--workdir={folder}',
      *flags,
    ]
  )


@pytest.mark.slow
@pytest.mark.extended
def test_an_island_of_two_processes_evaluates(tmp_path):
  assert (
    train(tmp_path, {'islands': 1, 'mesh.processes': 2, 'mesh.fsdp': 2}).wait(
      300
    )
    == 0
  )
  check(tmp_path)


@pytest.mark.slow
def test_another_island_takes_over_after_a_kill(tmp_path):
  # An evaluation takes longer than the syncer would otherwise wait at the end.
  long = {
    'metrics.eval_tokens': 300_000,
    'metrics.final_eval_tokens': 300_000,
    'sync.limits.leave_s': 2,
  }
  with train(
    tmp_path,
    long | {'launch.restart.enabled': False, 'metrics.eval_every_steps': 50},
  ) as run:
    while not (
      logs := [
        x
        for x in tmp_path.glob('logs/island*')
        if 'evaluating the global' in x.read_text()
      ]
    ):
      assert run.poll() is None
      time.sleep(0.02)
    index = int(logs[0].name.removeprefix('island_')[0])
    table = json.loads((tmp_path / 'processes.json').read_text())
    os.kill(
      next(
        x['pid'] for x in table if (x['role'], x['index']) == ('island', index)
      ),
      signal.SIGKILL,
    )
    assert run.wait(300) == 0
  assert {x['island'] for x in check(tmp_path)} == {1 - index}


def test_a_failed_evaluation_ends_an_island_of_several_processes(monkeypatch):
  monkeypatch.setattr(
    island_evaluation.evaluator_role, 'measure', mock.Mock(side_effect=EOFError)
  )
  with pytest.raises(EOFError):
    island_evaluation.follow(mock.Mock(), None, None, None, 0, (0, True))
  run, peers = config_lib.resolve(tiny.get_config()), mock.Mock(is_alone=True)
  island, sender = (
    mock.Mock(**{'global_model.side_effect': EOFError}),
    mock.Mock(),
  )
  schedule = island_evaluation.Schedule(
    run,
    None,
    None,
    island,
    sender=sender,
    peers=peers,
    on_progress=str,
    should_leave=str,
    site='a',
  )
  schedule.finish()
  peers.is_alone = False
  with pytest.raises(EOFError):
    schedule.finish()
