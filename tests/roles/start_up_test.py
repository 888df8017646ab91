"""A site whose data cannot be the run's is refused, whoever joins first."""

import functools
import itertools

import numpy as np
import pytest

from diloco_jax import config as config_lib
from diloco_jax.config.builtin import tiny
from diloco_jax.errors import UserError
from diloco_jax.roles import start_up
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import data_check


@pytest.fixture
def join(tmp_path):
  (tmp_path / 'text').write_text('The patient is well.\n' * 3000)
  np.save(tmp_path / 'ids.npy', np.arange(50_000) % 200)

  def join(name):
    config = tiny.get_config()
    config.data.path = name and str(tmp_path / name)
    run = config_lib.resolve(config)
    recorded = functools.partial(data_check.of_run, tmp_path)
    task = assembly.make_task(run)
    start_up.prepare_data(run, task, 'site', recorded, is_invited=True)

  return join


def test_a_site_without_data(join):
  for _ in range(2):
    with pytest.raises(UserError, match='demonstration text'):
      join('')
    join('text')


@pytest.mark.parametrize(
  'names', list(itertools.permutations(['text', 'ids.npy']))
)
def test_text_and_ids_of_an_unknown_tokenizer(join, names):
  join(names[0])
  with pytest.raises(UserError, match='tokenizer is unknown'):
    join(names[1])
