"""Further islands need no further programs or open files."""

import os
import signal

import jax
import pytest

from diloco_jax.runtimes.virtual import records
from diloco_jax.simulation import replay
from tests.runtimes.virtual import resume_test
from tests.runtimes.virtual import trial
from tests.telemetry import metrics_test

pytestmark = pytest.mark.integration


@pytest.mark.parametrize('method', ['fedbuff', 'fedasync'])
def test_further_islands_compile_nothing(method):
  """FedAsync has an island rule, whose exchange goes through the host."""
  programs = []

  def count(event, seconds, **fields):
    programs[-1] += event.endswith('jaxpr_to_mlir_module_duration')

  jax.monitoring.register_event_duration_secs_listener(count)
  try:
    for islands in 2, 4:
      programs.append(0)
      settings = {'method': method, 'sync.period': 4}
      trial.run(trial.config(islands=islands, steps=8, **settings))
  finally:
    jax.monitoring.unregister_event_duration_listener(count)
  assert 0 < programs[1] <= programs[0]


def test_released_files_have_the_same_contents(tmp_path, monkeypatch):
  """The logs are sealed, and the run is interrupted and resumed."""
  settings = {'metrics.tensorboard': True, 'metrics.tape_segment_mb': 0.01}
  config = trial.config(islands=8, steps=16, **settings)
  most = {}

  def train(name):
    def count(_):
      most[name] = max(most.get(name, 0), len(os.listdir('/dev/fd')))

    resume_test.interrupt(config, tmp_path / name, 60, signal.SIGTERM)
    trial.run(config, tmp_path / name, count)
    return trial.files(tmp_path / name, 'metrics/island*', 'tape/island*/*')

  kept = train('kept')
  monkeypatch.setattr(records, '_OPEN_ISLANDS_MAX', 0)
  assert train('released') == kept
  assert most['released'] <= most['kept'] - 2 * (config.islands - 1)
  events = tmp_path / 'released/metrics/tensorboard/island_7'
  assert metrics_test.shown_steps(events)[:12] == list(range(1, 13))
  replay.replay(tmp_path / 'released', set())
