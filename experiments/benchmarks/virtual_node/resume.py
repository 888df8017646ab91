"""Compares runs on a trace that are killed three times with uninterrupted ones.

  python -m experiments.benchmarks.virtual_node.resume G4DN_TRACE [quality] [age]

The task and the trace are those of `experiments/studies/traces`. A kill is a copy of
the run directory, ten simulated seconds after a checkpoint, from which the run then
resumes.
"""

import collections
import contextlib
import pathlib
import shutil
import statistics
import sys
import tempfile
import time
from unittest import mock

import diloco_jax
from diloco_jax.chaos import trace
from diloco_jax.protocol import actions
from diloco_jax.runtimes.virtual import checkpoints
from diloco_jax.runtimes.virtual import supervision
from experiments import results
from experiments.studies.traces import run as study

HERE = pathlib.Path(__file__).parent
SAVES_S, KILL_AFTER_S = (150.0, 300.0, 450.0), 10.0
_KEPT = ('eval_loss', 'tokens_merged', 'wall_s')


class _KilledError(Exception):
  pass


@contextlib.contextmanager
def _at_each_step(look):
  """Calls `look` with the world after each step, and saves if it returns True."""

  def on_react(self, world, who, life, old, event, *rest):
    if isinstance(event, actions.StepsFinished) and look(world):
      arguments = world, self._contents, self._records
      world.kernel.after(0.0, self._checkpoints.save, *arguments)

  with mock.patch.object(supervision.Supervisor, 'on_react', on_react):
    yield


def _config(arm, seed, path):
  is_recipe = arm == study.RECIPE
  values = {'islands': 13, 'steps': 600} if is_recipe else study.STARTS[arm]
  config = study._config(arm, values)
  config.method = '' if is_recipe else arm
  config.seed, config.launch.runtime = seed, 'virtual'
  config.chaos, config.chaos_speedup = str(path), study.SPEEDUP
  config.metrics.eval_every_steps = 0
  return config


def _train(config, folder):
  return diloco_jax.run(diloco_jax.make_task, config, 'virtual', folder)


def _killed(config, folder, save_s):
  """Trains until just after a checkpoint, and leaves what a kill would."""
  saves, copy = [save_s], folder.with_name('copy')

  def look(world):
    if world.kernel.now > save_s + KILL_AFTER_S:
      shutil.copytree(folder, copy)
      raise _KilledError
    return saves and world.kernel.now >= saves[0] and saves.pop()

  with _at_each_step(look), contextlib.suppress(_KilledError):
    _train(config, folder)
  shutil.rmtree(folder)
  copy.rename(folder)


def _faults_in_logs(result, stays):
  """Counts the steps that are logged twice, or by an island without a machine."""
  rows = [
    (int(name.removeprefix('island_')), x)
    for name, own in result.history.items()
    if name.startswith('island_')
    for x in own
    if x['steps']
  ]
  steps = collections.Counter((k, x['incarnation'], x['step']) for k, x in rows)
  homeless = sum(
    not any(y.island == k and y.begin <= x['t_s'] <= y.end for y in stays)
    for k, x in rows
  )
  ends_s = result.summary['wall_s']
  unused = sum(  # Machines that stayed for ten steps, and took none.
    not any(k == y.island and y.begin <= x['t_s'] <= y.end for k, x in rows)
    for y in stays
    if min(y.end, ends_s) - y.begin > 10
  )
  tokens = sum(x['row_tokens'] for _, x in rows)
  is_counted = abs(tokens - result.summary['tokens_trained']) <= 1
  return len(rows) - len(steps) + homeless + unused + (not is_counted)


def quality(path):
  stays = trace.load(str(path), study.SPEEDUP)
  for arm in study.RECIPE, 'fedbuff':
    whole, resumed, faults = [], [], 0
    for seed in study.SEEDS:
      config = _config(arm, seed, path)
      whole.append(_train(config, None).summary)
      with tempfile.TemporaryDirectory() as root:
        folder = pathlib.Path(root, 'run')
        for save_s in SAVES_S:
          _killed(config, folder, save_s)
        result = _train(config, folder)
      assert result.summary['resumes'] == len(SAVES_S)
      resumed.append(result.summary)
      faults += _faults_in_logs(result, stays)
    row = {'case': f'three resumes, {arm}', 'faults_in_logs': faults}
    for name in _KEPT:
      row[name] = [
        round(statistics.fmean(x[name] for x in runs), 4)
        for runs in (whole, resumed)
      ]
    yield row


def age(path):
  """Times a resume until its first step, and the save that it reads."""
  row = {'case': 'a resume at two ages', 'ages_s': [55.0, 550.0]}
  config, save = _config(study.RECIPE, 1, path), checkpoints.Checkpoints.save

  def timed_save(*arguments):
    began = time.perf_counter()
    save(*arguments)
    row.setdefault('save_s', []).append(round(time.perf_counter() - began, 2))

  def stop(world):
    row.setdefault('resume_s', []).append(round(time.perf_counter() - began, 2))
    row.setdefault('islands', []).append(
      sum(x.alive for x in world.islands.values())
    )
    raise _KilledError

  for save_s in row['ages_s']:
    with tempfile.TemporaryDirectory() as root:
      folder = pathlib.Path(root, 'run')
      with mock.patch.object(checkpoints.Checkpoints, 'save', timed_save):
        _killed(config, folder, save_s)
      began = time.perf_counter()
      with _at_each_step(stop), contextlib.suppress(_KilledError):
        _train(config, folder)
  yield row


def main():
  path, *names = sys.argv[1:]
  parts = {x.__name__: x for x in (quality, age)}
  for name in names or parts:
    for row in parts[name](study.checked_path('g4dn', path)):
      print(row, flush=True)
      results.keep(HERE, row, key=['case'])


if __name__ == '__main__':
  main()
