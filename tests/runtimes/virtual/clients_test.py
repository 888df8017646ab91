"""A user's task with one client for each island index, on a trace."""

import signal

import numpy as np
import pytest

import diloco_jax
from diloco_jax.config import serialization
from diloco_jax.errors import UserError
from tests.runtimes.virtual import any_task_test

pytestmark = pytest.mark.integration

TWO = '0,add,a', '0,add,b'
RETURNING = *TWO, '6,remove,b', '8,add,c', '14,remove,c', '16,add,b'


class Clients(any_task_test.Mean):
  def __init__(self, count, **arguments):
    super().__init__(**arguments)
    self._clients = range(count)

  def batches(self, split, lease):
    if lease is not None:
      lease = lease._replace(lane=self._clients[lease.lane])
    return super().batches(split, lease)


def config(folder, rows, **settings):
  path = folder / 'trace.csv'
  path.write_text('\n'.join(['seconds,event,machine', *rows]))
  settings = {'islands': 2, 'steps': 24, 'chaos': str(path)} | settings
  return any_task_test.config(**settings, **{'launch.runtime': 'virtual'})


def test_a_returning_machine_keeps_its_index_if_there_is_data(tmp_path, capsys):
  result = diloco_jax.run(Clients(3), config(tmp_path, RETURNING))
  assert 'island_2' in result.history
  assert 'warning' not in capsys.readouterr().err


def test_a_task_with_fewer_clients_gets_fewer_indices(tmp_path, capsys):
  found = diloco_jax.run(Clients(2), config(tmp_path, RETURNING))
  assert 'sync.islands_max=2 instead of 3' in capsys.readouterr().err
  limited = config(tmp_path, RETURNING, **{'sync.islands_max': 2})
  right = diloco_jax.run(Clients(2), limited)
  np.testing.assert_array_equal(found.params['w'], right.params['w'])


def test_a_branch_keeps_those_indices(tmp_path):
  made = config(tmp_path, RETURNING)
  diloco_jax.run(Clients(2), made, workdir=tmp_path / 'parent')
  made.branch_from, made.steps = str(tmp_path / 'parent'), 40
  diloco_jax.run(Clients(2), made, workdir=tmp_path / 'branch')
  assert serialization.load(tmp_path / 'branch').lanes == 2


def test_declared_data_is_divided_among_any_machines(tmp_path):
  task = Clients(2)
  task.describe_data = lambda: ('rows', 4096)
  result = diloco_jax.run(task, config(tmp_path, (*TWO, '4,add,c')))
  assert 'island_2' in result.history


def test_it_resumes_with_those_indices(tmp_path):
  made, workdir = config(tmp_path, RETURNING), tmp_path / 'run'
  task = Clients(
    2, on_batch=lambda k: k == 16 and signal.raise_signal(signal.SIGINT)
  )
  before = signal.signal(signal.SIGINT, signal.default_int_handler)
  try:
    with pytest.raises(KeyboardInterrupt):
      diloco_jax.run(task, made, workdir=workdir)
  finally:
    signal.signal(signal.SIGINT, before)
  result = diloco_jax.run(Clients(3), made, workdir=workdir)
  assert (result.summary['status'], result.summary['resumes']) == ('ok', 1)
  assert serialization.load(workdir).lanes == 2


def test_an_island_without_data_is_refused_before_training(tmp_path):
  made = config(tmp_path, (*TWO, '12,add,c'))
  with pytest.raises(UserError, match=r'island 2 .*sync\.islands_max'):
    diloco_jax.run(Clients(2), made, workdir=tmp_path / 'run')
  assert not (tmp_path / 'run' / 'config.json').exists()
  made.sync.islands_max = 2
  assert diloco_jax.run(Clients(2), made).summary['status'] == 'ok'


def test_one_that_arrives_after_the_end_only_warns(tmp_path, capsys):
  made = config(tmp_path, (*TWO, '500,add,c'))
  assert diloco_jax.run(Clients(2), made).summary['status'] == 'ok'
  assert 'will fail if it lasts' in capsys.readouterr().err


def test_an_empty_client_among_others_is_named_when_it_begins(tmp_path):
  class Gap(Clients):
    def batches(self, split, lease):
      is_empty = lease is not None and lease.lane == 1
      return iter(()) if is_empty else super().batches(split, lease)

  with pytest.raises(UserError, match=r'island 1 .*sync\.islands_max'):
    diloco_jax.run(Gap(3), config(tmp_path, (*TWO, '4,add,c')))


def test_clients_without_a_machine_are_reported(tmp_path, capsys):
  diloco_jax.run(Clients(3), config(tmp_path, TWO, islands=3, steps=8))
  assert 'only 2 of the 3 islands' in capsys.readouterr().err
