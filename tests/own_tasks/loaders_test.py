"""The loaders of other libraries train, resume and are tuned as the manual says."""

import itertools
import pathlib

import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax.errors import UserError
from tests.own_tasks import kinds
from tests.own_tasks import table

pytestmark = [
  pytest.mark.slow,
  pytest.mark.extended,
  # A loader's worker only reads rows, and uses none of JAX's threads.
  pytest.mark.filterwarnings('ignore:.*fork.*'),
]
DATA = kinds.examples(0, 0, 256)
ROWS = [
  {'x': x, 'y': y, 'row': k}
  for k, (x, y) in enumerate(zip(*DATA.values(), strict=True))
]


class Loading(kinds.Plain):
  """Each row has a parameter that counts how often it was trained on."""

  def init(self, key):
    return super().init(key)[0] | {'seen': np.zeros(256, np.float32)}, {}

  def error(self, params, batch):
    counted = params['seen'][batch['row']].sum()
    return super().error(params, batch) - 1e-3 * counted


class Torch(Loading):
  def training(self, lease):
    from torch.utils import data

    sampler = data.DistributedSampler(ROWS, lease.lanes, lease.lane)
    loader = data.DataLoader(ROWS, self.rows, sampler=sampler, num_workers=1)
    for epoch in itertools.count():
      sampler.set_epoch(epoch)
      yield from loader

  def held_out(self):
    from torch.utils import data

    return data.DataLoader(ROWS[:20], self.rows)


class UnseededTorch(Torch):
  def training(self, lease):
    from torch.utils import data

    own = ROWS[lease.lane :: lease.lanes]
    while True:
      yield from data.DataLoader(own, self.rows, shuffle=True, num_workers=1)


def _rows():
  yield from ROWS


class Streaming(Loading):
  def training(self, lease):
    import datasets
    from datasets import distributed

    rows = datasets.IterableDataset.from_generator(_rows).shuffle(
      0, buffer_size=64
    )
    own = distributed.split_dataset_by_node(rows, lease.lane, lease.lanes)
    for epoch in itertools.count():
      own.set_epoch(epoch)
      yield from own.with_format('numpy').iter(self.rows, drop_last_batch=True)

  def held_out(self):
    import datasets

    return datasets.Dataset.from_list(ROWS[:20]).iter(self.rows)


@pytest.mark.parametrize('runtime', ['threads', 'one_program'])
@pytest.mark.parametrize('kind', [Torch, Streaming])
def test_a_resumed_epoch_has_each_row_once(kind, runtime, tmp_path):
  config = table.config_of(kind, 'islands')
  for config.steps in 8, 16, 16:
    result = diloco_jax.run(kind, config, runtime, tmp_path)
  np.testing.assert_allclose(result.params['seen'], 0.05 * 1e-3 / 2, rtol=1e-3)


def plain(setup, lr=0.05):
  return diloco_jax.methods.Method(optax.sgd(lr), optax.sgd(1.0), setup.period)


@pytest.mark.parametrize('kind', [Torch, UnseededTorch, Streaming])
def test_a_repeated_tune_trains_nothing(kind, tmp_path, monkeypatch):
  monkeypatch.delattr(kinds.Plain, 'inner_optimizer')
  config = diloco_jax.config.default_config()
  config.islands, config.steps, config.data.batch, config.sync.period = (
    2,
    8,
    8,
    4,
  )

  def tune():
    arms = {'plain': {'method': plain}}
    rows = diloco_jax.tune(
      config, tmp_path, task=kind, arms=arms, trials=1, seeds=[1]
    )
    summaries = pathlib.Path(tmp_path).glob('*/*/summary.json')
    return rows, {x: x.stat().st_mtime_ns for x in summaries}

  first = tune()
  if kind is UnseededTorch:
    with pytest.raises(UserError, match='data_version'):
      tune()
    monkeypatch.setattr(kind, 'data_version', 1, raising=False)
  assert tune() == first
