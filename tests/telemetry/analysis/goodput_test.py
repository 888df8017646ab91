"""Goodput: its values, its bound, and that every display shows the same."""

import io
import random

import pytest

from diloco_jax.status import dashboard
from diloco_jax.telemetry.analysis import goodput
from diloco_jax.telemetry.analysis import live_reader
from diloco_jax.telemetry.display import progress
from tests.telemetry import synthetic_run as synthetic
from tests.telemetry import whole_runs


def started(t_s=0.0, islands=2, mode='free'):
  return {**synthetic.tape()[0], 't_s': t_s, 'islands': islands, 'mode': mode}


def finished(t_s):
  return {**synthetic.tape()[-1], 't_s': t_s}


def rows(times, begin_s=0.0, incarnation=1, **fields):
  """Returns one row for each of a series of consecutive step times."""
  made = []
  for step, step_s in enumerate(times, 1):
    begin_s += step_s
    row = synthetic.row(begin_s, incarnation, step, 1, 1.0)
    made.append({**row, 'step_time_s': step_s, **fields})
  return made


def totals(tape, islands):
  accumulator = goodput.Goodput()
  for line in tape:
    accumulator.on_tape(line)
  for island, of_island in islands.items():
    for row in of_island:
      accumulator.on_row(island, row)
  return accumulator.totals()


STEADY = rows([1.0] * 100)
HALF = rows([1.0] * 50)


@pytest.mark.parametrize(
  ('others', 'expected'),
  [
    pytest.param({1: STEADY}, 1.0, id='equal'),
    pytest.param({1: rows([4.0] * 25)}, 1.0, id='slower hardware'),
    pytest.param({1: rows([0.8, 1.2] * 50)}, 1.0, id='jitter'),
    pytest.param({1: rows([31.0] + [1.0] * 99, -30)}, 1.0, id='compilation'),
    pytest.param({1: STEADY, 2: rows([0.5] * 20, 40)}, 1.0, id='extra island'),
    pytest.param({}, 0.5, id='never joined'),
    pytest.param({1: rows([1.0] * 80, 20)}, 0.9, id='late start'),
    pytest.param({1: HALF}, 0.75, id='crash'),
    pytest.param({1: HALF + rows([1.0] * 30, 70, 2)}, 0.9, id='restart'),
    pytest.param({1: rows([1.0] * 79 + [21.0])}, 0.9, id='stall'),
    pytest.param({1: rows([1.0] * 60 + [2.0] * 20)}, 0.9, id='straggler'),
  ],
)
def test_beside_a_steady_island(others, expected):
  got = totals([started()], {0: STEADY, **others})
  assert got.goodput == pytest.approx(expected, abs=2e-3)
  assert got.train_s == pytest.approx(100, abs=0.3)


@pytest.mark.parametrize(
  ('mode', 'expected'), [('lock_step', 0.875), ('free', 1.0)]
)
def test_waiting_at_every_step_counts_in_lock_step(mode, expected):
  islands = {
    0: rows([1.0] * 100, exchange_s=0.0),
    1: rows([1.0] * 100, exchange_s=0.25),
  }
  assert totals([started(mode=mode)], islands).goodput == expected


def test_a_pause_is_lost_time_after_a_crash_but_not_after_a_graceful_stop():
  island = {0: HALF + rows([1.0] * 50, 150, 2)}
  first, second = started(islands=1), started(140, islands=1)
  assert totals([first, second], island) == (1.0, 200.0, 0.5)
  assert totals([first, finished(51), second], island) == (1.0, 100.0, 1.0)


def random_run(seed):
  """Returns a run with unequal, absent and extra islands, and any faults."""
  rng = random.Random(seed)
  mode = rng.choice(['free', 'lock_step', 'each'])
  tape = [started(0.0, rng.randint(1, 3), mode)]
  for t_s in sorted(rng.uniform(1, 60) for _ in range(rng.randrange(3))):
    tape += [finished(t_s)] * rng.randrange(2)
    tape.append(started(t_s, rng.randint(1, 3), mode))
  islands = {}
  trouble = rng.choice([0.0, 0.0, 0.05, 0.5])
  count = rng.choice([1, 2, 40])
  for island in range(rng.randint(1, 5)):
    t_s, incarnation = trouble * rng.uniform(0, 20), 1
    normal_s, jitter = rng.uniform(0.01, 2), rng.choice([0.0, 0.9])
    islands[island] = []
    for step in range(count):
      steps = rng.choice([1, 1, 10])
      step_s = normal_s * (1 + jitter * rng.uniform(-1, 1))
      t_s += steps * step_s
      if rng.random() < trouble:  # A restart, maybe on a host with clock skew.
        incarnation += 1
        t_s += rng.uniform(-5, 20)
      if rng.random() < trouble:  # A time that includes the final merges.
        step_s = rng.choice([None, 30.0])
      row = synthetic.row(t_s, incarnation, step, steps, 1.0, trouble / 10)
      islands[island].append({**row, 'step_time_s': step_s})
  return tape, islands


def test_goodput_is_between_zero_and_one():
  values = [totals(*random_run(seed)).goodput for seed in range(1000)]
  values = [x for x in values if x is not None]
  assert len(values) > 950
  assert 0 <= min(values) < 0.2
  assert max(values) == 1.0


@pytest.mark.parametrize('seed', range(10))
def test_terminal_page_and_summary_agree(seed, tmp_path):
  tape, islands = random_run(seed)
  synthetic.write_run(tmp_path, tape_lines=tape, islands=islands)
  expected = whole_runs.summarize(tmp_path, strict=False)
  page = dashboard.Board(tmp_path).read()['figures']
  for name in ('goodput', 'train_s'):
    assert page[name] == expected[name]
  # Small pieces interleave the files in another order.
  view = live_reader.RunView(tmp_path, piece_bytes=500)
  while view.poll():
    assert (view.goodput() or 0.0) <= 1
  assert view.goodput() == expected['goodput']
  terminal = progress.Progress(view, progress.RunInfo(2, 8, 4), io.StringIO())
  assert f'goodput {expected["goodput"]:.2f}' in terminal.status_line()
