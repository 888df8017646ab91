"""The syncer looks only at the islands that an event has changed."""

import copy
import statistics
import sys
from unittest import mock

import pytest

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import settings as settings_lib
from diloco_jax.protocol.syncer import columns
from diloco_jax.protocol.syncer import machine
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World


def make_settings(islands, **fields):
  return settings_lib.Settings(
    islands=islands, sizes=(4,), fingerprint='f', config_hash='c', period=8,
    overlap=0, steps=16, **fields,
  )  # fmt: skip


def with_islands(state, *ids):
  turn = Turn(state, 0.0)
  for k in ids:
    turn.put_island(s.Island(k, 1, str(k), f'c{k}', s.LIVE, m.FRESH, 0.0, 9.0))
  turn.live_count()
  return turn.close()[0]


def test_an_earlier_state_keeps_its_answers():
  state = with_islands(s.initial(make_settings(3)), 0, 1, 2)
  one, other = Turn(state, 1.0), Turn(state, 1.0)
  one.island(0, status=s.LEFT)
  assert other.live_count() == 3
  other.island(2, status=s.LAPSED)
  assert [x.id for x in one.where(columns.is_live)] == [1, 2]
  assert [x.id for x in other.where(columns.is_live)] == [0, 1]
  assert Turn(state, 1.0).live_count() == 3
  assert copy.deepcopy(state.islands) == state.islands


def test_islands_that_join_in_any_order_are_listed_by_id():
  state = s.initial(make_settings(6))
  for index in (2, 5, 0, -1, 3):
    state = with_islands(state, index)
  values = Turn(state, 1.0).column(columns.is_live).values
  assert list(values) == list(state.islands) == [-1, 0, 2, 3, 5]
  assert list(values.values()) == [False, True, True, True, True]


def lines_per_report(settings):
  """Returns the median number of Python lines that the syncer runs for a report."""
  real, counts = machine.react, []

  def count(frame, event, arg):
    counts[-1] += 1
    return count

  def react(state, event):
    is_report = isinstance(event, a.Received) and isinstance(
      event.message, m.Report
    )
    if not is_report or state.phase != s.OPEN:
      return real(state, event)
    counts.append(0)
    tracer = sys.gettrace()
    sys.settrace(count)
    try:
      return real(state, event)
    finally:
      sys.settrace(tracer)

  with mock.patch.object(machine, 'react', react):
    World(Scenario(0, settings, borrows=True), ()).run_to_end()
  return statistics.median(counts)


@pytest.mark.integration
@pytest.mark.parametrize(
  'fields',
  [
    {'mode': 'free', 'stop': settings_lib.STOP_STEPS, 'quorum': 1},
    {'mode': 'each', 'adopt': 'overwrite'},
    {'mode': 'lock_step', 'adopt': 'overwrite'},
  ],
  ids=lambda x: x['mode'],
)
def test_the_work_for_a_report_does_not_grow_with_the_islands(fields):
  few, many = (lines_per_report(make_settings(k, **fields)) for k in (4, 40))
  assert many < 1.1 * few
