"""No check takes a batch from a task that draws them from a generator of its own."""

import itertools

import pytest

import diloco_jax
from diloco_jax.data import samples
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


class Counting:
  """A source that counts how often its rows are read."""

  def __init__(self, length):
    self.length, self.reads = length, 0

  def __len__(self):
    return self.length

  def __getitem__(self, index):
    self.reads += 1
    return {k: x[0] for k, x in kinds.examples(0, index, 1).items()}


@pytest.mark.integration
@pytest.mark.parametrize('lengths', [[64], [64, 65, 66, 67]])
def test_no_check_reads_one_source_or_sources_of_unequal_length(lengths):
  sources = [Counting(x) for x in lengths]

  class Sourced(kinds.Plain):
    def training(self, lease):
      own = sources[lease.lane % len(sources)]
      return samples.Batches(own, self.rows, lease, 0)

  config = table.config_of(Sourced, 'islands')
  summary = diloco_jax.run(Sourced, config, 'virtual').summary
  extra = sum(x.reads for x in sources) - summary['tokens_trained']
  assert extra == config.data.batch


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
