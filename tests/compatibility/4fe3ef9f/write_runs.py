"""Writes the stored runs with the release on PYTHONPATH. See README.md above."""

import functools
import itertools
import json
import os
import pathlib
import shutil
import signal
from unittest import mock

import numpy as np
import stored_task

import diloco_jax

TOTALS = 'global_step', 'merges', 'tokens_trained', 'tokens_merged', 'wall_s'


def interrupt(train, batches):
  """Calls `train`, and presses Ctrl-C after that number of batches."""
  default_rng, counter = np.random.default_rng, itertools.count()

  def counted(*args):
    if next(counter) == batches:
      signal.raise_signal(signal.SIGINT)
    return default_rng(*args)

  # The task stays as it is, so that the resumed run has the same code.
  with mock.patch.object(np.random, 'default_rng', counted):
    try:
      train()
    except KeyboardInterrupt:
      return
  raise AssertionError('The run has finished before the interrupt.')


def outcome(workdir):
  """Returns the totals, the held-out loss and the model of a run."""
  summary = json.loads(pathlib.Path(workdir, 'summary.json').read_text())
  params = diloco_jax.load(workdir, stored_task.make_task).params
  names = *TOTALS, 'eval_loss', 'status', 'resumes'
  return {x: summary.get(x) for x in names} | {
    'params': [*params['w'].tolist(), *params['b'].tolist()]
  }


def resumed(name, resume):
  """Returns the outcomes of a resume by their folders, and then undoes it."""
  shutil.copytree(name, 'before')
  resume()
  folders = sorted(pathlib.Path(name).glob('runs/*')) or [name]
  found = {str(x): outcome(x) for x in folders}
  shutil.rmtree(name)
  os.rename('before', name)
  return found


def main():
  signal.signal(signal.SIGINT, signal.default_int_handler)
  os.utime('corpus.txt', (1_700_000_000, 1_700_000_000))
  stopped, outcomes = {}, {}
  for name in stored_task.INTERRUPTED:
    simulate = functools.partial(stored_task.simulate, name)
    interrupt(simulate, 45)
    stopped[name] = outcome(name)
    outcomes |= resumed(name, simulate)
  sweep = functools.partial(stored_task.sweep, 'stopped_sweep')
  interrupt(sweep, 40)
  outcomes |= resumed('stopped_sweep', sweep)
  for name in stored_task.FINISHED:
    stored_task.train(name)
  longer = functools.partial(stored_task.train, 'program', steps=48)
  outcomes |= resumed('program', longer)
  pathlib.Path('interrupted.json').write_text(json.dumps(stopped, indent=1))
  pathlib.Path('resumed.json').write_text(json.dumps(outcomes, indent=1))
  stored_task.sweep()
  stored_task.sweep_text()
  for path in [*pathlib.Path().rglob('cache')]:
    shutil.rmtree(path)
  for pattern in '*.html', '*.png', '*.svg':
    for path in pathlib.Path().rglob(pattern):
      path.unlink()


if __name__ == '__main__':
  main()
