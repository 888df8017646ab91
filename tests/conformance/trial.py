"""Runs one program on one runtime, and observes it as a user could.

It uses only what every compared release offers, because it runs on those too.
"""

from concurrent import futures
import contextlib
import dataclasses
import hashlib
import io
import json
import logging
import pathlib
import re
import sys
import threading
import time
from typing import NamedTuple
from unittest import mock

import jax
import portpicker

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import launch
from diloco_jax import main
from diloco_jax.errors import UserError
from diloco_jax.roles import process
from tests.conformance import tasks

THREADS = 'threads'
VIRTUAL = 'virtual'
ONE_PROGRAM = 'one_program'
PROCESSES = 'processes'
INVITATIONS = 'invitations'
REPRODUCIBLE = (VIRTUAL, ONE_PROGRAM)

RUN = pathlib.Path('run')
SETTINGS = {
  'islands': 2,
  'data.batch': tasks.BATCH,
  'inner.lr': 0.2,
  'inner.warmup_steps': 2,
  'inner.weight_decay': 0.0,
  'sync.period': 4,
  'sync.fragments': 1,
  'checkpoint.every_s': 3600.0,
  'metrics.eval_every_s': 0.0,
  'metrics.status_port': -1,
  'metrics.tensorboard': False,
}
_PLAN = """
from diloco_jax.chaos import plan, real

def get_plan(islands, seed):
  return real.RunPlan((plan.Fault(target=1, {}),))
"""


class Absence(NamedTuple):
  """Island 1 is away between two steps, which take a second in virtual time."""

  begin: int  # 0: it starts late.
  end: int | None  # None: it never returns.

  def plan(self):
    fault = f'kind=plan.CRASH_ISLAND, at={self.begin}.0, '
    if not self.begin:
      fault = f'kind=plan.JOIN_LATE, at={self.end}.0'
    elif self.end is None:
      fault += "how='never'"
    else:
      fault += f"how='empty', lasts={self.end - self.begin}.0"
    return _PLAN.format(fault)

  def during(self, run):
    run.wait_for_step(self.begin)
    run.stop_island(1)
    while self.end is not None and not (
      run.is_over or run.syncer.state.is_ending
    ):
      if run.global_step >= self.end and 1 in run.outcomes:
        run.start_island(1)
        return
      time.sleep(0.02)


@dataclasses.dataclass
class Stage:
  """What one start of a run has done."""

  runtime: str
  status: str  # That of the summary, or the type of the exception.
  summary: dict
  steps: list  # The rows of each batch, and a value that the task has chosen.
  output: str
  model: object
  loss: float | None  # Of the loaded model, on the first held-out batch.

  @property
  def rows(self):
    return [row for rows, _ in self.steps for row in rows]

  @property
  def warnings(self):
    return re.findall('warning: (.*)', self.output)

  def warns(self, text):
    return any(text in x for x in self.warnings)


def repeats(*stages):
  rows = [row for x in stages for row in x.rows]
  return len(rows) - len(set(rows))


def configured(settings):
  config = config_lib.default_config()
  config.update_from_flattened_dict(SETTINGS | settings)
  return config


@contextlib.contextmanager
def captured():
  output = io.StringIO()
  handler = logging.StreamHandler(output)
  handler.setLevel(logging.WARNING)
  handler.setFormatter(logging.Formatter('warning: %(message)s'))
  handler.addFilter(lambda record: record.name == 'root')
  logging.getLogger().addHandler(handler)
  try:
    with contextlib.redirect_stderr(output), contextlib.redirect_stdout(output):
      yield output
  finally:
    logging.getLogger().removeHandler(handler)
    sys.stderr.write(output.getvalue())


@contextlib.contextmanager
def serving(config, task=None, **arguments):
  """Runs an advertised syncer, and yields its future."""
  stops = []
  is_up = threading.Event()

  def on_signals(stop):
    stops.append(stop)
    is_up.set()

  address = f'127.0.0.1:{portpicker.pick_unused_port()}'
  run = config_lib.resolve(config)
  with (
    mock.patch.object(process, 'on_signals', on_signals),
    futures.ThreadPoolExecutor() as pool,
  ):
    syncer = pool.submit(
      launch.serve, run, RUN, task, advertise=address, **arguments
    )
    while not is_up.wait(0.05):
      assert not syncer.done(), syncer.result()
    try:
      yield syncer
    finally:
      for stop in () if syncer.done() else stops:
        stop('interrupted')


def invite(name):
  words = f'--workdir={RUN}', f'--name={name}', f'--out={name}.invite'
  assert main.main(['', 'invite', *words]) == 0
  return f'{name}.invite'


def _with_invitations(factory, config, reissues):
  """Each island has a folder of its own."""
  with futures.ThreadPoolExecutor() as pool, serving(config) as syncer:
    files = [invite(f'site{k}') for k in range(config.islands)]
    if reissues:
      main.main(['', 'invite', f'--workdir={RUN}', '--revoke=site1'])
      files[1] = invite('replacement')
    task = factory(config_lib.resolve(config))
    islands = [
      pool.submit(
        launch.join,
        invite=x,
        workdir=pathlib.Path(x).with_suffix(''),
        task=task,
      )
      for x in files
    ]
    assert {x.result() for x in (*islands, syncer)} == {0}


def _loaded(task):
  try:
    model = diloco_jax.load(RUN, task)
  except UserError:
    return None, None
  batch = next(iter(model.task.batches('test', None)))
  loss = jax.jit(model.task.loss, static_argnums=4)
  return model, float(loss(model.params, model.state, batch, None, False)[0])


class Trial:
  """Trains in the working directory, and resumes if it is called again."""

  def __init__(self, runtime):
    self.runtime = runtime
    self.stages = []
    self._is_new = True

  @property
  def is_reproducible(self):
    return all(x.runtime in REPRODUCIBLE for x in self.stages)

  def train(self, task, settings, absence=None, reissues=False, **objects):
    runtime = self.runtime
    is_new, self._is_new = self._is_new, False
    if runtime == VIRTUAL and not is_new:
      runtime = THREADS  # Only threads resume a run of virtual time.
    config = configured(settings)
    if runtime != ONE_PROGRAM and absence is None:
      config.sync.limits.lease_s = 600.0  # A busy machine must lose no island.
    if runtime not in REPRODUCIBLE:
      config.launch.step_floor_ms = 60.0 if absence else 10.0
    if absence and runtime == VIRTUAL:
      config.chaos = 'faults.py'
      pathlib.Path(config.chaos).write_text(absence.plan())
    elif absence:
      objects['during'] = absence.during
    if runtime in (PROCESSES, INVITATIONS):
      config.task = f'{task.__module__}:{task.__name__}'
    tasks.LOG.write_text('')
    with captured() as output:
      try:
        if runtime == PROCESSES:
          config.launch.runtime = PROCESSES
          launch.train(config_lib.resolve(config), RUN)
        elif runtime == INVITATIONS:
          _with_invitations(task, config, reissues)
        else:
          diloco_jax.run(task, config, runtime, RUN, **objects)
        summary = json.loads((RUN / 'summary.json').read_text())
      except Exception as error:
        print(repr(error))
        summary = {'status': type(error).__name__}
    jax.effects_barrier()
    steps = [json.loads(x) for x in tasks.LOG.read_text().splitlines()]
    self.stages.append(
      Stage(
        runtime,
        summary['status'],
        summary,
        steps,
        output.getvalue(),
        *_loaded(task),
      )
    )
    return self.stages[-1]

  def branch(self, task, settings, step=None, runtime=None, **arguments):
    """Moves the run aside, and trains a branch of it in its place."""
    parent = RUN.rename(f'parent{len(self.stages)}')
    for folder in pathlib.Path().glob('site*'):
      folder.rename(parent.with_name(f'{parent}_{folder}'))
    self.runtime = runtime or self.runtime
    self._is_new = True
    source = f'{parent}@{step}' if step else str(parent)
    return self.train(task, settings | {'branch_from': source}, **arguments)

  def results(self):
    """Returns what must not change between releases, by 'STAGE.NAME'."""
    found = {}
    for k, stage in enumerate(self.stages, 1):
      if stage.runtime not in REPRODUCIBLE:
        break
      batches = [rows for rows, _ in stage.steps]
      if stage.runtime == ONE_PROGRAM:  # Its islands take their steps at once.
        count = stage.summary.get('islands', SETTINGS['islands'])
        batches = [
          sorted(batches[j : j + count]) for j in range(0, len(batches), count)
        ]
      own = {
        'status': stage.status,
        'rows': len(stage.rows),
        'repeats': repeats(*self.stages[:k]),
        'order': hashlib.sha256(repr(batches).encode()).hexdigest()[:12],
        'loss': stage.loss and float(f'{stage.loss:.6g}'),
        'warnings': sorted(
          {re.sub(r'[\d.]*\d', 'N', x)[:48] for x in stage.warnings}
        ),
      }
      if stage.runtime == VIRTUAL:
        own['duration'] = stage.summary.get('wall_s')
      found |= {f'{k}.{name}': x for name, x in own.items()}
    return found
