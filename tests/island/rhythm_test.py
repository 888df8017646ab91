"""The step floor, on a clock that only moves when somebody sleeps or works."""

import dataclasses
from unittest import mock

from absl.testing import absltest
import pytest

from diloco_jax.island import rhythm as rhythm_lib
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import settings
from diloco_jax.protocol.island import backlog as backlog_lib


class Clock:
  """Stands for the module `time`."""

  def __init__(self, now):
    self.now = now

  def time(self):
    return self.now

  def monotonic(self):
    return self.now

  def sleep(self, seconds):
    assert seconds >= 0
    self.now += seconds


class Loss:
  def __init__(self, clock, step_s):
    self.clock, self.step_s = clock, step_s

  def block_until_ready(self):
    self.clock.now += self.step_s


class RhythmTest(absltest.TestCase):
  def begins(self, now, floor_s, phase_s, steps_s, speed=1.0, least_s=0.0):
    """When each step begins, and the one after the last."""
    clock = Clock(now)
    with mock.patch.object(rhythm_lib, 'time', clock):
      rhythm = rhythm_lib.Rhythm(floor_s, phase_s, speed)
      found = [clock.now]
      for step_s in steps_s:
        rhythm.finish(Loss(clock, step_s))
        rhythm.keep(least_s)
        found.append(clock.now)
    return found

  def test_islands_take_turns(self):
    for phase_s in (0.0, 0.25, 0.5):
      with self.subTest(phase_s=phase_s):
        found = self.begins(100.75, 1.0, phase_s, [0.25, 0.5, 0.125])
        self.assertEqual(found, [101.0 + phase_s + k for k in range(4)])

  def test_a_long_step_moves_the_rhythm(self):
    found = self.begins(100.0, 1.0, 0.0, [0.5, 1.25, 0.5, 0.5])
    self.assertEqual(found, [100.0, 101.0, 102.25, 103.25, 104.25])

  def test_without_a_floor_nobody_waits(self):
    self.assertEqual(self.begins(100.75, 0.0, 0.0, [0.5, 0.5]), [100.75] * 3)

  def test_half_the_speed_makes_every_step_twice_as_long(self):
    found = self.begins(100.0, 0.0, 0.0, [0.5, 1.0, 0.25], speed=0.5)
    self.assertEqual(found, [100.0, 101.0, 103.0, 103.5])

  def test_the_floor_for_merges_keeps_the_ratio_of_speeds(self):
    found = self.begins(100.0, 0.0, 0.0, [0.25, 2.0], speed=0.5, least_s=1.0)
    self.assertEqual(found, [100.0, 102.0, 106.0])

  def test_a_declared_floor_is_exact(self):
    found = self.begins(100.0, 1.0, 0.0, [0.5, 0.5], least_s=4.0)
    self.assertEqual(found, [100.0, 101.0, 102.0])


@pytest.mark.parametrize(
  ('changes', 'age', 'call_steps', 'floor_s'),
  [
    ({}, 24, 1, 0.0),
    ({}, 27, 1, 0.025),
    ({}, 10**6, 1, 0.05),
    ({'period': 500}, 10**6, 1, 0.004),
    ({'period': 1}, 4, 1, 0.0),
    ({}, 64, 16, 0.0),
    ({'mode': settings.LOCK_STEP}, 10**6, 1, 0.0),
  ],
)
def test_the_floor_for_merges(changes, age, call_steps, floor_s):
  backlog = backlog_of(**changes)
  backlog.note(captured(age, is_late=True))
  assert backlog.floor_s(age, call_steps) == pytest.approx(floor_s)


def backlog_of(**changes):
  usual = settings.Settings(2, (8,), '', '', period=24, overlap=0, steps=600)
  return backlog_lib.Backlog(dataclasses.replace(usual, **changes), 0)


def captured(step, *, is_late):
  order = a.CaptureOrder(0, m.CaptureId(1, 1), is_late)
  return a.StepPlan(step=step, capture=(order,))


def test_a_fast_island_keeps_its_speed_until_a_timely_round_stalls():
  backlog = backlog_of()
  backlog.note(captured(96, is_late=False))
  assert backlog.floor_s(120) == backlog.floor_s(120, speed=0.5) == 0
  assert backlog.floor_s(121) == backlog_lib.STEP_MAX_S


def test_the_log_reports_lengthened_steps_once():
  with (
    mock.patch.object(rhythm_lib, 'time', Clock(0.0)),
    mock.patch.object(rhythm_lib.logs, 'remark') as remark,
  ):
    rhythm = rhythm_lib.Rhythm()
    for _ in range(150):
      rhythm.keep(0.05)
    remark.assert_not_called()
    for _ in range(500):
      rhythm.keep(0.05)
  (call,) = remark.call_args_list
  assert 'sync.period' in call.args[1]
