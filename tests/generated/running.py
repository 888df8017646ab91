"""Runs a generated program in the working directory, and observes it as a user.

It uses only what every compared release offers, because it runs on those too.
"""

import contextlib
import functools
import itertools
import json
import math
import pathlib
import pkgutil
import re
import runpy
import tempfile
import traceback
from unittest import mock

import jax
import numpy as np

import diloco_jax
from diloco_jax import main
from diloco_jax.config import serialization
from diloco_jax.errors import UserError
from diloco_jax.runs.assembly import user_objects
from diloco_jax.runs.identity import verification
from diloco_jax.runs.identity.work import Work
from diloco_jax.runs.saved_models import model_state
from tests import releases
from tests.conformance import trial
from tests.generated import programs

_runs = itertools.count(1)
_CONFIG = """
from {module} import {function} as base

def get_config():
  config = base()
  settings = {settings!r}
  config.task_args = settings.pop('task_args', {{}})
  config.update_from_flattened_dict(settings)
  return config
"""
_PLAN = """
from diloco_jax.chaos import plan, real

def get_plan(islands, seed):
  return real.RunPlan(tuple(plan.Fault(**x) for x in {!r}))
"""


def _write_corpora():
  text = ''.join(f'the sum of {k} and {k} is {2 * k}\n' for k in range(400))
  pathlib.Path('text.txt').write_text(text)
  np.frombuffer(text.encode(), np.uint8).astype('<u2').tofile('tokens.bin')


def new_settings(program):
  """The release has no FP8, so its losses are the reference for those with FP8."""
  new = dict(program.get('new', {}))
  if releases.is_unpacked():
    new.pop('inner.fp8', None)
  return new


def _task_factory(program):
  return pkgutil.resolve_name(program['stages'][0]['file']['task'])


def _upload_filter(program):
  """Some programs have a filter that selects everything. The release gets none."""
  is_comparable = all(
    not x.get('by_release') and x['file']['preset'] != 'data_parallel'
    for x in program['stages']
  )
  first = program['stages'][0]['file']
  is_drawn = (first.get('sync.period'), first.get('sync.fragments')) == (4, 1)
  if releases.is_unpacked() or not (is_comparable and is_drawn):
    return {}
  return {'sync.upload_filter': 'tests.own_methods.parts:everything'}


def _write_config(program, stage, name):
  settings = stage['file'] | {'launch.runtime': stage['runtime']}
  settings |= new_settings(program) | _upload_filter(program)
  if program['entry'] == 'python':
    del settings['task']  # It is an argument of `run`.
  if stage['runtime'] == 'virtual':
    settings['launch.step_floor_ms'] = 1000.0
    if not settings.get('metrics.brief'):
      settings['metrics.tape_replay_mb'] = 0.0  # It halves the time.
  if not programs.is_reproducible(stage):
    settings['launch.step_floor_ms'] = (
      25.0  # The merges keep up with the steps.
    )
  if stage['runtime'] == 'threads' and settings['preset'] != 'data_parallel':
    settings['sync.limits.quarantine_s'] = (
      1.5  # About 60 steps, as in virtual time.
    )
  if stage['runtime'] != 'one_program' and not stage['faults']:
    settings['sync.limits.lease_s'] = 600.0  # A busy machine loses no island.
  if stage['faults']:
    settings['chaos'] = f'{name}_faults.py'
    pathlib.Path(settings['chaos']).write_text(_PLAN.format(stage['faults']))
  shipped = program['config']
  pathlib.Path(f'{name}.py').write_text(
    _CONFIG.format(
      module='diloco_jax.config' + (shipped and f'.builtin.{shipped}'),
      function='get_config' if shipped else 'default_config',
      settings=settings,
    )
  )
  return f'{name}.py'


def _callers_mesh(program):
  """Every fourth program has a mesh that changes nothing. The release gets none."""
  if releases.is_unpacked() or int(programs.digest(program), 16) % 4:
    return contextlib.nullcontext()
  return jax.set_mesh(jax.make_mesh((1,), ('notebook',)))


def _train(program, stage, name, workdir):
  """Returns 'ok', 'refused', or 'failed' if the run has given up by itself."""
  file = _write_config(program, stage, name)
  if program['entry'] == 'command':
    flags = (f'--config.{k}={x}' for k, x in stage['flags'].items())
    words = 'train', f'--config={file}', f'--workdir={workdir}', *flags
    return {0: 'ok', 2: 'refused'}.get(main.main(['', *words]), 'failed')
  config = runpy.run_path(file)['get_config']()
  try:
    with _callers_mesh(program):
      diloco_jax.run(_task_factory(program), config, stage['runtime'], workdir)
  except Exception as error:
    if not type(error).__module__.startswith('diloco_jax'):
      raise
    print(error)
    return 'refused' if isinstance(error, UserError) else 'failed'
  return 'ok'


def _rounded(x):
  return float(f'{x:.4g}') if math.isfinite(x) else math.inf


def load(program, workdir):
  """Returns the model that a stage has saved."""
  if program['config']:
    return diloco_jax.load(workdir)
  task = _task_factory(program)(serialization.load(workdir))
  return diloco_jax.load(workdir, task)


def _losses(program, workdir, summary):
  """Returns the held-out losses of the loaded model and of the trained one.

  `own_loss` is that with the model state of the island that the run has chosen.
  """
  model = load(program, workdir)
  task = model.task
  if program['config']:
    loss = jax.jit(lambda x: task.loss(model.params, {}, x, None, False))
    batches = zip(range(4), task.batches('test', None), strict=False)
    loaded = np.mean([loss(batch)[0] for _, batch in batches])
    return {'loss': float(loaded), 'trained_loss': summary['eval_loss']}
  loaded, trained = task.losses(model.params, model.state)
  losses = {'loss': loaded, 'trained_loss': trained}
  if model.state and (own := model_state.read_trained(workdir, model.state)):
    losses['own_loss'] = task.losses(model.params, own)[0]
  return losses


def _suspected_islands(workdir):
  """Returns the islands with an update that was rejected for its values."""
  found = set()
  for text in (workdir / 'tape/syncer.jsonl').read_text().splitlines():
    line = json.loads(text)
    if line['kind'] == 'refused' and line['reason'] in ('outlier', 'nonfinite'):
      found.add(line['island'])
  return sorted(found)


def _observed(program, workdir):
  summary = json.loads((workdir / 'summary.json').read_text())
  losses = _losses(program, workdir, summary)
  stored = json.loads((workdir / 'config.json').read_text())['config']
  return {
    'tokens': summary['tokens_merged'],
    'train_s': summary['train_s'],
    **{k: _rounded(x) for k, x in losses.items()},
    'rejected': _suspected_islands(workdir),
    'has_callback_metrics': {'merge_islands', 'eval_step'} <= summary.keys(),
    'model': stored['model'],
  }


def _verdicts(program, workdir):
  """Returns what differs for the same task, and for one with an edited loss."""
  run = serialization.load(workdir)
  if not program['config']:
    run = user_objects.with_factory(run, _task_factory(program))

  def differences():
    work = Work(run, diloco_jax.make_task(run))
    verdict = verification.compare(work, workdir)
    random = [x for x in verdict.undeclared.values() if 'each time' in x]
    return verdict.changed + random

  if program['config']:
    return {'same': differences()}
  kind = type(diloco_jax.make_task(run))
  loss = kind.loss

  def doubled(*arguments):
    value, rest = loss(*arguments)
    return 2 * value, rest

  with mock.patch.object(kind, 'loss', doubled):
    edited = differences()
  return {'same': differences(), 'edited': edited}


def _stage(program, stage, name, release=None):
  if stage.get('by_release') and not releases.is_unpacked():
    return releases.call(release, _stage, program, stage, name)
  workdir = pathlib.Path('first' if stage['how'] == 'resume' else name)
  with trial.captured() as output:
    try:
      found = {'status': _train(program, stage, name, workdir)}
      if found['status'] == 'ok':
        found |= _observed(program, workdir)
        if not releases.is_unpacked():
          found['verdicts'] = _verdicts(program, workdir)
    except Exception:
      traceback.print_exc()
      found = {'status': 'crashed'}
  warnings = re.findall('warning: (.*)', output.getvalue())
  kinds = {re.sub(r'[\d.]*\d(e[+-]\d+)?', 'N', x)[:40] for x in warnings}
  return found | {'warnings': sorted(kinds), 'output': output.getvalue()}


def run(program, release=releases.PREVIOUS):
  """Returns what each stage has done. A stage that is not `ok` is the last."""
  if program['config']:
    _write_corpora()
  results = []
  for stage, name in zip(program['stages'], ('first', 'second'), strict=False):
    results.append(_stage(program, stage, name, release))
    if results[-1]['status'] != 'ok':
      break
  return results


def run_apart(program, release=releases.PREVIOUS):
  """Runs a program in a temporary directory."""
  if next(_runs) % 100 == 0:
    jax.clear_caches()  # The compiled programs would accumulate.
  with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
    return run(program, release)


@functools.lru_cache(maxsize=256)
def _remembered(text, release, on_release):
  if on_release:
    return releases.call(release, run_apart, json.loads(text))
  return run_apart(json.loads(text), release)


def run_once(program, release=releases.PREVIOUS, *, on_release=False):
  """Like `run_apart`, but several checks of one program share their runs."""
  if not on_release and not program['stages'][0].get('by_release'):
    release = releases.PREVIOUS  # It plays no part.
  return _remembered(json.dumps(program), release, on_release)


def stage(results, index):
  """Returns a stage's result, or the failure that has prevented it."""
  return results[min(index, len(results) - 1)]
