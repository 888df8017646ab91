"""Which pauses of an island count as a stall."""

from unittest import mock

import pytest

from diloco_jax.config.schema import RestartOptions
from diloco_jax.protocol import messages as m
from diloco_jax.runtimes.processes import stalls

OPTIONS = RestartOptions(freeze_s=20.0, start_timeout_s=600.0)


def watched(
  monkeypatch,
  state=m.TRAINING,
  step_s=1.0,
  reads=False,
  is_outage=False,
  *,
  waits=False,
  stall_count=0,
):
  """Returns whether an island without progress has stalled at a given time."""
  clock = mock.Mock(return_value=0)
  monkeypatch.setattr(stalls, 'time', mock.Mock(monotonic=clock))
  island = mock.Mock(
    state=state, step_time_s=step_s, should_stop=False, is_waiting=waits
  )
  batches = mock.Mock(is_waiting=reads)
  watchdog = stalls.Watchdog(stall_count)
  watchdog.watch(island, batches)
  clock.kept = island, batches  # The watchdog has only weak references.

  def is_stalled_at(now):
    clock.return_value = now
    return watchdog.time_left_s(OPTIONS, is_outage=is_outage) < 0

  return is_stalled_at


@pytest.mark.parametrize(
  ('state', 'step_s', 'reads', 'is_outage', 'expected_s'),
  [
    (m.TRAINING, 1.0, False, False, 21),
    (m.TRAINING, 1.0, False, True, 21),
    (m.TRAINING, 30.0, False, False, 91),
    (m.COMPILING, 0.0, False, False, 601),
    (m.EVALUATING, 1.0, False, False, 601),
    (m.TRAINING, 1.0, True, False, 601),
    (m.TRAINING, 1.0, True, True, None),
    (m.EVALUATING, 1.0, False, True, None),
    (m.WAITING, 1.0, False, False, None),
    (m.IDLE, 1.0, False, False, None),
  ],
)
def test_when_a_pause_is_a_stall(
  monkeypatch, state, step_s, reads, is_outage, expected_s
):
  is_stalled_at = watched(monkeypatch, state, step_s, reads, is_outage)
  assert next(filter(is_stalled_at, range(2000)), None) == expected_s


def test_a_suspended_process_has_not_stalled(monkeypatch):
  is_stalled_at = watched(monkeypatch)
  assert next(filter(is_stalled_at, [1, 2, *range(100, 200)])) == 119


@pytest.mark.parametrize(
  ('state', 'expected_s'), [(m.TRAINING, None), (m.EVALUATING, 601)]
)
def test_a_wait_for_another_shard_is_no_stall(monkeypatch, state, expected_s):
  is_stalled_at = watched(monkeypatch, state, waits=True)
  assert next(filter(is_stalled_at, range(2000)), None) == expected_s


@pytest.mark.parametrize(
  ('stall_count', 'reads', 'expected_s'),
  [(1, False, 41), (1, True, 1201), (4, False, 321), (5000, False, 321)],
)
def test_each_stall_doubles_the_limits(
  monkeypatch, stall_count, reads, expected_s
):
  is_stalled_at = watched(monkeypatch, reads=reads, stall_count=stall_count)
  assert next(filter(is_stalled_at, range(2000))) == expected_s
