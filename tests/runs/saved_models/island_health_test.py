"""The model state comes from a healthy island, on every runtime."""

import json

import pytest

from diloco_jax.runs.saved_models import island_health
from diloco_jax.runs.saved_models.island_health import Trend
from diloco_jax.sites import trained_state
from diloco_jax.transport import attachments
from tests.conformance import trial
from tests.generated import programs
from tests.generated import running


@pytest.mark.parametrize(
  ('islands', 'expected'),
  [
    ([(100, 1.0), (101, 1.5)], [1, 0]),
    ([(100, 1.0), (101, 2.5)], [0]),
    ([(100, -4.0), (101, -1.0), (102, 0.5)], [1, 0]),
    ([(100, 3.0), (10, 0.1)], [0]),  # A site that mostly idles.
    # A site with cleaner labels is lost, and the other one has learned.
    ([(100, 0.3, 1.3, 0.28), (60, 0.02, 1.0, 0.02)], [0, 1]),
    # A corrupt batch has set it back, or has kept it from learning.
    ([(100, 0.3, 1.0, 0.02), (60, 0.02, 1.0, 0.02)], [1]),
    ([(100, 0.9, 1.0, 0.85), (60, 0.02, 1.0, 0.02)], [1]),
    ([(100, None), (90, 1.0)], [0, 1]),
    ([(0, None), (0, None)], [0, 1]),
  ],
)
def test_the_healthy_islands(islands, expected):
  standings = {k: Trend(*x) for k, x in enumerate(islands)}
  assert island_health.healthy(standings) == expected


def test_the_syncer_changes_to_a_healthy_island():
  choice = trained_state.Choice()

  def is_wanted(peer, steps, is_final, is_healthy):
    answer = choice.answer(peer, json.dumps([steps, is_final]), is_healthy)
    return answer == attachments.SEND_VALUES

  assert is_wanted('a', 10, False, True)
  assert not is_wanted('b', 10, False, True)
  assert not is_wanted('a', 20, False, False)
  assert is_wanted('b', 20, False, True)
  assert is_wanted('b', 29, True, True)
  assert is_wanted('a', 30, True, False)  # It counts for the mean.
  assert choice.peer == 'b'


@pytest.mark.slow
@pytest.mark.parametrize(
  'runtime', [trial.VIRTUAL, trial.ONE_PROGRAM, trial.THREADS]
)
def test_a_corrupt_batch_on_the_first_island_stays_out_of_the_model(
  runtime, tmp_path, monkeypatch
):
  monkeypatch.chdir(tmp_path)
  corrupt = {'shard': 0, 'step': 80, 'field': 'x', 'factor': '1e4'}
  settings = {
    'task': 'tests.generated.tasks:regression',
    'task_args': {'norm': 'learned', 'corrupt': corrupt, 'declared': False},
    'preset': 'diloco', 'islands': 2, 'steps': programs.STEPS, 'data.batch': 16,
    'sync.period': 4, 'outer.momentum': 0.0, 'inner.lr': 0.05,
    'inner.warmup_steps': 2, 'metrics.status_port': -1,
  }  # fmt: skip
  stage = {
    'how': 'start',
    'runtime': runtime,
    'faults': [],
    'file': settings,
    'flags': {},
  }
  (result,) = running.run({'config': '', 'entry': 'python', 'stages': [stage]})
  assert result['loss'] < 0.1
