"""When an island whose loss is not finite is restarted."""

from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized

from diloco_jax import config as config_lib
from diloco_jax.protocol.island.state import UNHEALTHY
from diloco_jax.runtimes.roles import island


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


if __name__ == '__main__':
  absltest.main()
