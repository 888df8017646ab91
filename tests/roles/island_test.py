"""When an island is restarted, and what it leaves behind after an error."""

import threading
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import pytest

from diloco_jax import config as config_lib
from diloco_jax.config.builtin import tiny
from diloco_jax.host.clock import RealClock
from diloco_jax.protocol.island.state import UNHEALTHY
from diloco_jax.roles import compiling
from diloco_jax.roles import island
from diloco_jax.roles.syncer import Syncer
from diloco_jax.runs import assembly
from diloco_jax.transport import inprocess
from tests import run_folder


class RestartTest(parameterized.TestCase):
  @parameterized.named_parameters(
    ('until_it_finishes', 2, True, False, ('finished', 3, 0), 2),
    ('until_it_is_given_up', 3, True, False, (UNHEALTHY, 3, 3), 2),
    ('not_with_several_processes', 1, False, False, (UNHEALTHY, 1, 1), 0),
    ('not_if_it_is_stopped_meanwhile', 1, True, True, (UNHEALTHY, 1, 0), 1),
  )
  def test_restarts(self, failures, is_alone, is_stopped, expected, waits):
    config = config_lib.default_config()
    config.launch.restart.tries_max = 2
    run = config_lib.resolve(config)
    sleep = self.enter_context(mock.patch.object(island.time, 'sleep'))
    reasons = [UNHEALTHY] * failures + ['finished']
    outcomes = [island.Outcome(x, 1, 'params') for x in reasons]
    lives = self.enter_context(
      mock.patch.object(island, 'run_incarnation', side_effect=outcomes)
    )

    def context():
      return island.Context(
        run=run, task=None, index=0, workdir=None, endpoint=mock.Mock(),
        clock=None, run_id='', peers=mock.Mock(is_alone=is_alone),
        should_leave=lambda: 'killed' if is_stopped and sleep.called else '',
      )  # fmt: skip

    last = island.run_with_restarts(context(), context)
    self.assertEqual(
      (last.reason, lives.call_count, last.given_up_after), expected
    )
    self.assertEqual(sleep.call_count, waits)
    for call, outcome in zip(
      lives.call_args_list[:failures], outcomes, strict=False
    ):
      call.args[0].endpoint.close.assert_called_once()
      self.assertIsNone(outcome.params)


@pytest.mark.integration
@pytest.mark.parametrize(
  ('owner', 'name', 'error'),
  [
    (compiling, 'checked_trainer', RuntimeError),
    (island.Island, 'warm_up', RuntimeError),
    (island, '_first_state', KeyboardInterrupt),
    (island, '_release', RuntimeError),
    (island.Rhythm, 'keep', RuntimeError),
  ],
)
def test_no_thread_of_the_island_outlives_an_error(
  owner, name, error, tmp_path
):
  config = tiny.get_config()
  config.islands = 1
  run = config_lib.resolve(config)
  task = assembly.make_task(run)
  planned = assembly.layout(run, assembly.param_shapes(task, run.seed))
  run_folder.make(planned.run, tmp_path)
  hub, clock = inprocess.Hub(token='token'), RealClock()
  syncer = Syncer(
    planned, task, workdir=tmp_path, endpoint=hub.server(), clock=clock
  )
  serving = threading.Thread(target=syncer.run)
  context = island.Context(
    run=planned.run, task=task, index=0, workdir=tmp_path, clock=clock,
    endpoint=hub.connect('token'), run_id='', should_leave=str,
  )  # fmt: skip
  started, start = [], threading.Thread.start

  def record(thread):
    own = [threading.main_thread(), *started]
    if threading.current_thread() in own:
      started.append(thread)
    start(thread)

  serving.start()
  try:
    with (
      mock.patch.object(threading.Thread, 'start', record),
      mock.patch.object(owner, name, side_effect=error('injected')),
      pytest.raises(error, match='injected'),
    ):
      island.run_incarnation(context)
    assert started
    assert [x.name for x in started if x.is_alive()] == []
    assert context.endpoint.closed
  finally:
    syncer.stop('interrupted')
    serving.join()


if __name__ == '__main__':
  absltest.main()
