"""An island that has trained outlasts an outage; one that cannot start does not."""

from unittest import mock

import pytest

from diloco_jax import config as config_lib
from diloco_jax.config.schema import RestartOptions
from diloco_jax.roles import backoff
from diloco_jax.runtimes.processes import supervisor as supervisor_lib
from diloco_jax.runtimes.processes.processes import Child


def outage(tmp_path, code, seconds, *, has_trained=True, islands=2, **restart):
  """Island 0 exits with `code` for a while; returns the state after 20 minutes."""
  config = config_lib.default_config()
  config.islands = islands
  config.launch.restart.update(restart, start_timeout_s=1e6)
  view = mock.Mock(incarnations={}, has_trained=lambda _: has_trained)
  processes = mock.Mock(ended={})
  processes.start = lambda role, index, held: Child(
    role, index, mock.Mock(), tmp_path / 'log'
  )
  told = []
  supervisor = supervisor_lib.Supervisor(
    config_lib.resolve(config, flags=[f'launch.restart.{x}' for x in restart]),
    tmp_path,
    processes,
    view,
    told.append,
  )
  place = supervisor.islands[0]
  with mock.patch.object(supervisor_lib, 'time') as clock:
    clock.monotonic.return_value = 1
    supervisor.start_others()
    for now in range(1, 1200, 5):
      clock.monotonic.return_value = now
      processes.ended = (
        {place.child: code} if place.child and now < seconds else {}
      )
      processes.take_ended.return_value = list(processes.ended)
      supervisor.attend()
  return supervisor, place, sum('retried every' in x for x in told)


@pytest.mark.parametrize('code', [1, 2])
def test_it_is_retried_with_a_warning_each_time(tmp_path, code):
  _, place, warnings = outage(tmp_path, code, 700)
  assert place.child is not None and 3 <= warnings <= 4


@pytest.mark.parametrize(
  ('code', 'settings'),
  [
    (1, {'has_trained': False}),
    (2, {'has_trained': False}),
    (3, {}),
    (1, {'tries_max': 8}),
    (2, {'tries_max': 3}),
    (1, {'enabled': False}),
  ],
)
def test_it_is_given_up(tmp_path, code, settings):
  _, place, warnings = outage(tmp_path, code, 700, **settings)
  assert place.given_up and not warnings


@pytest.mark.parametrize(('seconds', 'continues'), [(250, True), (2000, False)])
def test_a_run_without_other_islands_waits_for_one_retry(
  tmp_path, seconds, continues
):
  assert outage(tmp_path, 1, seconds, islands=1)[0].has_islands == continues


def test_the_back_off_does_not_overflow():
  restarts = backoff.Restarts(RestartOptions(tries_max=0))
  assert [restarts.died(0.0) for _ in range(2000)][-1] == (2000, 60.0)
