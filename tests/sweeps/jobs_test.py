"""A job's process serves many runs, unless they have the user's code."""

import multiprocessing
from multiprocessing import connection
import os
import signal

import pytest

from diloco_jax import config as config_lib
from diloco_jax.config import serialization
from diloco_jax.sweeps import design
from diloco_jax.sweeps import earlier_runs
from diloco_jax.sweeps import running
from diloco_jax.sweeps.reuse import Reuse
from tests.conformance import tasks
from tests.conformance import trial

_CALLS = []


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path_factory, monkeypatch):
  monkeypatch.chdir(
    tmp_path_factory.mktemp('rows')
  )  # The tasks log their rows.


class Counting(tasks.Line):
  """Its loss depends on the tasks that its process has made before."""

  def __init__(self, run):
    super().__init__()
    _CALLS.append(0)

  def loss(self, *arguments):
    value, rest = super().loss(*arguments)
    return len(_CALLS) * value, rest


def configured(factory):
  return trial.configured(
    {'steps': 4, 'task': f'{__name__}:{factory.__name__}'}
  )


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
    list(running.attempts(bool, [1], 2, processes, lambda _: True))
    assert not kept & _children().keys()
  assert _children().keys() == others


@pytest.mark.slow
@pytest.mark.untimed
def test_each_run_with_user_code_has_a_new_process(tmp_path):
  others, losses = _children().keys(), set()
  runs = design.runs(configured(Counting), {}, {}, [0], baseline=False)
  with running.JobProcesses() as processes:
    for root in tmp_path / 'first/runs', tmp_path / 'second/runs':
      root.mkdir(parents=True)
      assert not running.train_all(
        runs, root, 2, None, 'runs', Reuse(), processes
      )
      assert _children().keys() == others
      losses.add(running.outcome(root / runs[0].folder, ''))
  assert len(losses) == 1


def test_a_further_call_parses_only_new_and_edited_runs(tmp_path, monkeypatch):
  *stored, new = design.runs(
    configured(Counting), {}, {}, range(4), baseline=False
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
