"""Small runs in virtual time, and what the tests of their arrays compare."""

import json
import pathlib

import jax
import numpy as np

import diloco_jax
from diloco_jax.chaos import plan
from tests.generated import tasks

_PLAN = """
from diloco_jax.chaos import plan, real

def get_plan(islands, seed):
  return real.RunPlan(tuple(plan.Fault(*x) for x in {!r}))
"""
# The pool is empty from 30 to 70 s, and one machine stays until the end.
TRACE = (
  'seconds,event,machine\n0,add,a\n0,add,b\n0,add,c\n14,remove,b\n22,add,d\n'
  '30,remove,a\n30,remove,c\n30,remove,d\n70,add,e\n70,add,f\n85,add,g\n'
  '100,remove,e\n'
)
CRASHES = (
  plan.Fault(17.0, plan.CRASH_ISLAND, 1, 6.0),
  plan.Fault(33.0, plan.CRASH_SYNCER, plan.SYNCER, 3.0),
)


class Task(tasks.Regression):
  """Calls `on_batch` with the number of each training batch of the run."""

  data_version = 1  # A resume then reads no batch again.

  def __init__(self, config, on_batch=lambda count: None):
    super().__init__(config)
    self.read = []
    self._on_batch = on_batch

  def _training(self, lease):
    for k, batch in enumerate(super()._training(lease)):
      self.read.append((lease.lane, lease.begin // self.batch + k))
      self._on_batch(len(self.read))
      yield batch


def config(folder=None, faults=(), trace='', **settings):
  """Returns a config. Its plan or trace is written to `folder`."""
  made = diloco_jax.config.default_config()
  made.task_args = {'norm': settings.pop('norm', ''), 'corrupt': None}
  has_islands = settings.get('preset') != 'data_parallel'
  sync = {'sync.period': 8, 'sync.fragments': 2, 'outer.momentum': 0.5}
  made.update_from_flattened_dict(
    {
      'task': f'{__name__}:Task',
      'islands': 3,
      'steps': 64,
      'data.batch': 16,
      'inner.lr': 0.02,
      'inner.warmup_steps': 4,
      'launch.runtime': 'virtual',
      'metrics.tensorboard': False,
      **(sync if has_islands and 'method' not in settings else {}),
    }
    | settings
  )
  if faults or trace:
    path = pathlib.Path(folder, 'trace.csv' if trace else 'faults.py')
    path.write_text(trace or _PLAN.format([*map(tuple, faults)]))
    made.chaos = str(path)
  return made


def run(made, workdir=None, on_batch=lambda count: None, **objects):
  task = Task(made, on_batch)
  return diloco_jax.run(task, made, 'virtual', workdir, **objects)


def decisions(result):
  """Returns the syncer's log without what depends on the values of arrays."""
  inexact = 'digest', 'norm', 'peaks', 'references', 'settings', 'snapshot'
  return [
    {k: x for k, x in line.items() if not any(y in k for y in inexact)}
    for line in json.loads(json.dumps(result.tape))
  ]


def distance(params, other):
  errors = jax.tree.map(lambda x, y: np.abs(x - y).max(), params, other)
  return max(jax.tree.leaves(errors))


def files(workdir, *patterns):
  paths = (x for y in patterns for x in sorted(workdir.glob(y)))
  return {str(x.relative_to(workdir)): x.read_bytes() for x in paths}


def short_run(preset):
  result = run(config(preset=preset, steps=32))
  merges = [
    [x['t_s'], x['fragment'], [y[:5] for y in x['inputs']]]
    for x in result.tape
    if x['kind'] == 'merge'
  ]
  return merges, [x.ravel().tolist() for x in jax.tree.leaves(result.params)]
