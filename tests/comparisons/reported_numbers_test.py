"""The numbers of a sweep's files equal those that its task and its trace imply."""

import csv
import json
import re

import numpy as np
import pytest

import diloco_jax
from diloco_jax.chaos import plan
from diloco_jax.runtimes.virtual import islands
from diloco_jax.runtimes.virtual import supervision
from tests.generated import tasks
from tests.runtimes.virtual import trial

pytestmark = pytest.mark.integration

PRESETS = 'decoupled_diloco', 'diloco', 'streaming_diloco', 'async_diloco'
SITUATIONS = {
  'empty pool': {'trace': 'seconds,count\n0,3\n20,0\n120,2\n'},
  'lost island': {
    'faults': [plan.Fault(20.0, plan.CRASH_ISLAND, 1, 1.0, how='never')]
  },
  'sites': {'launch.unequal': '2.data.path=noisy,2.data.batch=8'},
}
BYTES = 4 * (8 * 8 + 8 + 8 * 4 + 4)  # Of the model.


def _rows(path):
  with path.open() as file:
    return list(csv.DictReader(file))


@pytest.mark.parametrize(
  ('preset', 'situation'),
  [*((x, y) for y in SITUATIONS for x in PRESETS), ('data_parallel', 'sites')],
)
def test_every_number(preset, situation, tmp_path, monkeypatch, capsys):
  config = trial.config(tmp_path, preset=preset, **SITUATIONS[situation])
  config.metrics.eval_every_steps = 16
  steps, step = [], islands.Training.step
  read_loss = islands.Training.read_loss
  world_of = supervision.Supervisor.on_react

  def noting(self, *arguments):
    found = step(self, *arguments)
    steps.append([np.nan, found[1], np.nan])
    return found

  def reading(self, *arguments):
    steps[-1][2] = read_loss(self, *arguments)
    return steps[-1][2]

  def timing(self, world, *arguments):
    if steps and np.isnan(steps[-1][0]):
      steps[-1][0] = world.kernel.now
    world_of(self, world, *arguments)

  monkeypatch.setattr(islands.Training, 'step', noting)
  monkeypatch.setattr(islands.Training, 'read_loss', reading)
  monkeypatch.setattr(supervision.Supervisor, 'on_react', timing)
  monkeypatch.setattr(supervision, 'PROGRESS_EVERY_S', 0.0)
  diloco_jax.sweep(config, tmp_path / 'sweep', baseline=False)
  (row,), curve = (
    _rows(tmp_path / f'sweep/{x}.csv') for x in ('results', 'curves')
  )
  folder = tmp_path / 'sweep' / row['workdir']
  summary = json.loads((folder / 'summary.json').read_text())
  times, tokens, losses = np.array(steps).T
  is_alone = preset == 'data_parallel'

  assert summary['inner_steps_total'] == len(steps)
  assert summary['tokens_trained'] == int(row['tokens_trained']) == tokens.sum()
  parts = (summary[f'tokens_{x}'] for x in ('merged', 'lost', 'pending'))
  assert sum(parts) == tokens.sum()
  assert summary['train_s'] == pytest.approx(np.ptp(times) + 1, abs=0.2)
  assert summary['tokens_per_s'] == pytest.approx(
    tokens.sum() / summary['train_s']
  )
  assert 0 <= float(row['wall_s']) - times[-1] < 6
  places = 1 if is_alone else 3
  assert summary['goodput'] == pytest.approx(
    len(steps) / places / summary['train_s'], rel=0.02
  )
  t = np.linspace(0, times[-1], 10_000)
  pool = {
    'empty pool': np.select([t < 20, t < 120], [3, 0], 2),
    'lost island': np.where(t < 20, 3, 2),
    'sites': np.full(len(t), places),
  }[situation]
  assert summary['islands_live'] == pytest.approx(pool.mean(), rel=0.06)
  assert float(row['effective_h']) == pytest.approx(1 if is_alone else 8, abs=1)
  if is_alone:  # A ring all-reduce of three workers.
    assert int(row['bytes_up']) == 64 * 2 * 2 * BYTES
  else:
    assert int(row['bytes_up']) == pytest.approx(
      len(steps) / 8 * BYTES, rel=0.25
    )

  model = diloco_jax.load(folder)
  batch = tasks.examples(0, 16)
  loss = model.task.loss(model.params, {}, batch, None, False)[0]
  assert float(row['eval_loss']) == pytest.approx(float(loss), rel=1e-4)
  assert curve[-1]['eval_loss'] == row['eval_loss']
  assert int(curve[-1]['bytes_up']) == int(row['bytes_up'])
  for point in curve:
    so_far = tokens[times <= float(point['time_s']) + 1e-3].sum()
    assert int(point['tokens_trained']) == pytest.approx(so_far, abs=3 * 16)

  pattern = r'step (\d+)/\d+, (\d+) islands, training loss (\S+),'
  last = re.findall(pattern, capsys.readouterr().err)[-1]
  assert int(last[0]) == pytest.approx(summary['global_step'], abs=8)
  assert int(last[1]) <= pool[-1]
  assert losses[-6:].min() * 0.99 <= float(last[2]) <= losses[-6:].max() * 1.01
