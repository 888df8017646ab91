"""No check takes a batch from a task that draws them from a generator of its own."""

import itertools

import pytest

import diloco_jax
from tests.own_tasks import kinds
from tests.own_tasks import plain_loop
from tests.own_tasks import table

drawn = []


class Drawing(kinds.Plain):
  def training(self, lease):
    for _ in itertools.count():
      drawn.append(lease.lane)
      yield self.batch(0, len(drawn))


def extra_batches(runtime, role, is_object, workdir):
  config = table.config_of(Drawing, role)
  drawn.clear()
  task = Drawing(config) if is_object else Drawing
  summary = diloco_jax.run(task, config, runtime, workdir=workdir).summary
  return len(drawn) - summary['tokens_trained'] // config.data.batch


# The numbers are those of version 0.9.0.
@pytest.mark.untimed
@pytest.mark.parametrize(
  ('runtime', 'role', 'is_object', 'extra'),
  [
    ('virtual', 'islands', False, 1),
    ('virtual', 'islands', True, 1),
    ('virtual', 'baseline', False, 2 + 4 * plain_loop.ISLANDS),
    ('one_program', 'islands', False, 1),
  ],
)
def test_only_the_released_reads_precede_training(
  runtime, role, is_object, extra, tmp_path
):
  assert extra_batches(runtime, role, is_object, tmp_path / 'run') == extra


class FourRows(kinds.OneStream):
  def __init__(self, config):
    self.rows = 4


@pytest.mark.slow
@pytest.mark.parametrize('runtime', ['virtual', 'one_program', 'threads'])
def test_the_first_batches_are_checked(runtime, capsys):
  diloco_jax.run(FourRows, table.config_of(FourRows, 'islands'), runtime)
  said = capsys.readouterr().err
  assert said.count('begin with equal batches') == 1
  assert said.count('a training batch of 4 examples') == 1
