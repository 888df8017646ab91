"""Links and the syncer are sized with room for a faster step and snapshots."""

import dataclasses
import functools
import json

import pytest

from diloco_jax import config as config_lib
from diloco_jax.config.builtin import tiny
from diloco_jax.planner import estimate
from diloco_jax.planner import keeping_up
from diloco_jax.planner import links
from diloco_jax.planner import report
from diloco_jax.planner import sizing
from diloco_jax.runs import assembly

PARAMETERS = 1_200_000_000
# The CPU seconds of one period with four islands. A quarter of them is serial.
MERGING_S = PARAMETERS * (4 / 7.3e8 + 1 / 1.1e8)


@functools.cache
def _tiny():
  run = config_lib.resolve(tiny.get_config())
  return estimate.slice_plan(run, assembly.make_task(run), 1)


def _plan(load, **changes):
  """Returns a plan whose merges take this share of one core."""
  fields = {
    'parameters': PARAMETERS,
    'fragments': (PARAMETERS // 4,) * 4,
    'islands': 4,
    'period': 24,
    'step_s': MERGING_S / load / 24,
    'merges_packed': True,
    'checkpoints': 4,
    'topology': 'h100:1',
  }
  return dataclasses.replace(_tiny(), **fields | changes)


def _text(plan):
  return '\n'.join(report.lines(plan, None))


def test_a_load_of_95_percent_gets_more_than_one_core():
  # The faster step makes it 1.425, and two cores 1.425 * (1/4 + 3/4 / 2) < 1.
  plan = _plan(0.95)
  found = json.loads(report.as_json(plan, None))
  assert (found['syncer_cores'], found['advised_cores']) == (1, 3)
  assert sizing.needs(plan).head_cores == 6
  assert '95%  merging on the syncer: keeps up with 3 cores' in _text(plan)
  assert '1.5 times as fast, and a core for the snapshots' in _text(plan)


def test_only_shards_that_write_snapshots_get_a_core_for_them():
  plan = _plan(0.95, checkpoints=0)
  assert keeping_up.advised_cores(plan) == 2
  assert 'snapshots' not in _text(plan)
  assert keeping_up.advised_cores(_plan(0.95, shards=2)) == 4


def test_a_syncer_without_room_is_not_said_to_fall_behind():
  # The serial part is 0.75 of the period, and 1.125 with the faster step.
  plan = _plan(3.0 - 1e-9)
  text = _text(plan)
  assert 'MAY NOT KEEP UP' not in text
  assert 'with 9 cores, it keeps up at the estimated speed, but has' in text
  # On 28 cores, 24 steps must become 24 * 4.5 * (1/4 + 3/4 / 28) = 29.9.
  assert 'use sync.period=32' in text
  assert keeping_up.advised_cores(dataclasses.replace(plan, period=32))
  assert 'sync.shards=2 and 10 cores of one machine\n' in text


def test_an_encoder_without_room_gets_a_longer_period():
  plan = _plan(1, step_s=PARAMETERS / 2.6e8 / 0.8 / 24)
  (line,) = (x for x in _text(plan).splitlines() if '80%  encoding' in x)
  assert line.endswith('has too little room; use sync.period=32')


def test_more_load_never_gets_fewer_cores_and_room_never_more_than_32():
  plans = [_plan(x / 20) for x in range(1, 100)]
  cores = [sizing.needs(x).head_cores for x in plans]
  assert cores == sorted(cores)
  for plan, found in zip(plans, cores, strict=True):
    needed = (keeping_up.syncer_cores(plan) or 32) + 3
    assert needed <= found <= max(needed, 32)


def test_the_links_carry_a_faster_step():
  plan = _plan(1, step_s=1.0, upload=24_000_000, download=24_000_000)
  steady = 1.5 * 8e6 * 1.08
  assert links.advised(plan) == pytest.approx(
    (2 * steady, (2 + 3 * 1.25) * steady)
  )


def test_small_sizes_are_shown_in_mebibytes():
  assert ' 0.000 ' not in _text(_tiny())
  assert [*report.table('x', {'a': 1 << 19})][:2] == [
    'x, MiB',
    '        0.50  a',
  ]
  assert [*report.table('x', {'a': 1 << 29})][:2] == [
    'x, GiB',
    '       0.500  a',
  ]
