"""A job's process serves many runs, unless one could affect the next."""

import functools
import itertools
import multiprocessing
from multiprocessing import connection
import os
import random
import signal
import time

import jax
import numpy as np
import pytest

from diloco_jax import config as config_lib
from diloco_jax.config import serialization
from diloco_jax.sweeps import design
from diloco_jax.sweeps import earlier_runs
from diloco_jax.sweeps import inputs
from diloco_jax.sweeps import running
from tests.conformance import tasks
from tests.conformance import trial

_CALLS = []
_COUNTER = itertools.count()
_GENERATOR = np.random.default_rng(0)
_BUFFER = bytearray(1)
_LONG = np.zeros(200_000)
_TIMES = {'began': time.time()}


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path_factory, monkeypatch):
  monkeypatch.chdir(
    tmp_path_factory.mktemp('rows')
  )  # The tasks log their rows.


class Healthy(tasks.Line):
  """It has a generator and a log, but each run makes its own."""

  def __init__(self, run):
    super().__init__()
    self.draws = [np.random.default_rng(run.seed).random(), _TIMES['began']]
    self.total = _LONG.sum(axis=0) + jax.numpy.tanh(np.float32(0))


class Counting(tasks.Line):
  def __init__(self, run):
    super().__init__()
    self.scale = 1 + len(_CALLS)

  def loss(self, *arguments):
    _CALLS.append(0)
    value, rest = super().loss(*arguments)
    return self.scale * value, rest


def appends(run):
  _CALLS.append(run.seed)


def counts(run):
  next(_COUNTER)


def draws(run):
  _GENERATOR.random()


def draws_from_numpy(run):
  np.random.rand()  # noqa: NPY002


def draws_from_python(run):
  random.random()


def reads_the_clock(run):
  _TIMES['began'] += 1


@functools.cache
def _load():
  return [0]


def edits_cached_data(run):
  _load().append(0)


def edits_a_library_object(run):
  _BUFFER[0] += 1


def edits_the_end_of_an_array(run):
  _LONG[-1] += 1


def sets_a_variable(run):
  os.environ['SWEPT'] = 'after'


def configures_jax(run):
  jax.config.update('jax_default_matmul_precision', 'highest')


def configured(factory):
  return trial.configured(
    {'steps': 4, 'task': f'{__name__}:{factory.__name__}'}
  )


@pytest.mark.parametrize(
  'factory',
  [
    Healthy,
    appends,
    counts,
    draws,
    draws_from_numpy,
    draws_from_python,
    reads_the_clock,
    edits_cached_data,
    edits_a_library_object,
    edits_the_end_of_an_array,
    sets_a_variable,
    configures_jax,
  ],
)
def test_a_change_of_the_process_is_noticed(factory, monkeypatch, request):
  monkeypatch.setenv('SWEPT', 'before')
  name = 'jax_default_matmul_precision'
  before = jax.config.values[name]
  request.addfinalizer(lambda: jax.config.update(name, before))
  run = config_lib.resolve(configured(factory))
  is_unchanged = inputs.watch_process(run)
  factory(run)
  assert is_unchanged() == (factory is Healthy)


def _children():
  return {x.pid: x for x in multiprocessing.active_children()}


@pytest.mark.slow
@pytest.mark.untimed
def test_only_a_process_whose_item_has_succeeded_is_kept():
  others = _children().keys()
  with running.JobProcesses() as processes:

    def kept_after(work, item):
      ((_, _, error),) = running.attempts(work, [item], 2, processes)
      return error.partition(':')[0], _children().keys() - others

    _, (first,) = kept_after(bool, 1)
    os.kill(first, signal.SIGINT)  # An idle process leaves Ctrl-C to the sweep.
    assert kept_after(bool, 1) == ('', {first})
    sentinel = _children()[first].sentinel
    os.kill(first, signal.SIGKILL)
    connection.wait([sentinel])
    error, (second,) = kept_after(bool, 1)
    assert not error and second != first
    error, kept = kept_after(int, 'no number')
    assert error.startswith('ValueError') and not kept
    _, kept = kept_after(bool, 1)
    list(running.attempts(bool, [1], 2, processes, lambda _: 'other modules'))
    assert not kept & _children().keys()
  assert _children().keys() == others


@pytest.mark.slow
@pytest.mark.untimed
def test_calls_share_a_process_until_a_run_changes_a_variable(tmp_path):
  others, kept = _children().keys(), []
  with running.JobProcesses() as processes:
    for seed, factory in enumerate([Healthy, Healthy, Counting]):
      runs = design.runs(configured(factory), {}, {}, [seed], baseline=False)
      assert not running.train_all(runs, tmp_path, 2, None, processes=processes)
      kept.append(_children().keys() - others)
  assert len(kept[0]) == 1 and kept[1:] == [kept[0], set()]


def test_a_further_call_parses_only_new_and_edited_runs(tmp_path, monkeypatch):
  *stored, new = design.runs(
    configured(Healthy), {}, {}, range(4), baseline=False
  )
  for run in stored:
    serialization.save(config_lib.resolve(run.config), tmp_path / run.folder)
  earlier_runs.continued([new], tmp_path)
  parsed, load = [], serialization.load
  monkeypatch.setattr(
    serialization, 'load', lambda x: parsed.append(x) or load(x)
  )
  edited = tmp_path / stored[0].folder
  serialization.save(config_lib.resolve(new.config), edited)
  (found,) = earlier_runs.continued([new], tmp_path)
  assert (found.folder, parsed) == (edited.name, [edited])
