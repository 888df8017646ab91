"""Guards limit broken islands, and leave unusual but healthy ones alone."""

import contextlib
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.chaos import plan
from diloco_jax.data import samples
from diloco_jax.protocol import weights
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.protocol.syncer.guard import references
from tests.conformance import tasks
from tests.conformance.trial import Absence
from tests.conformance.trial import configured

pytestmark = pytest.mark.integration

TRUTH = np.random.default_rng(0).normal(size=(2, 32, 4)).astype('f')


class Regression:
  """The noise in the labels makes 1 the lowest possible held-out loss."""

  def __init__(
    self, optimizer, start=0.0, scale=lambda lane, step: 1.0, small=()
  ):
    self._start, self._scale, self._small = start, scale, small
    self.inner_optimizer = lambda _: optimizer

  def init(self, key):
    return dict(zip('uv', jnp.asarray(self._start * TRUTH), strict=True)), {}

  def loss(self, params, state, batch, key, train):
    made = jnp.einsum(
      'bki,kio->bo', batch['x'], jnp.stack([params[k] for k in 'uv'])
    )
    loss = jnp.mean((made - batch['y']) ** 2)
    return loss + (batch['scale'][0] - 1) * (
      loss - jax.lax.stop_gradient(loss)
    ), (state, {})

  def batches(self, split, lease):
    lane = lease.lane if lease else 9
    for step in range(10_000 if lease else 1):
      rng = np.random.default_rng([lane, 0 if lane in self._small else step])
      x = rng.normal(size=(48, 2, 32)).astype('f')
      y = np.einsum('bki,kio->bo', x, TRUTH) + rng.normal(size=(48, 4)).astype(
        'f'
      )
      yield {'x': x, 'y': y, 'scale': np.full(48, self._scale(lane, step), 'f')}


def _run(task, **settings):
  config = config_lib.default_config()
  config.update_from_flattened_dict(
    {
      'islands': 2,
      'steps': 200,
      'data.batch': 48,
      'sync.fragments': 2,
      'sync.period': 4,
      **settings,
    }
  )
  result = diloco_jax.run(task, config, 'virtual')
  loss = (
    1 + np.sum((np.stack([result.params[k] for k in 'uv']) - TRUTH) ** 2) / 4
  )
  return (
    result,
    loss,
    [x['weight_share'] for x in result.summary['contributions']],
  )


HEALTHY = {
  'a peer memorizes its data': Regression(optax.adam(1e-2), 0.95, small=[1]),
  'one site has much to learn': Regression(
    optax.sgd(0.02), scale=lambda lane, _: 1e-3 if lane else 1
  ),
  'a warm restart': Regression(
    optax.adam(
      optax.join_schedules([optax.cosine_decay_schedule(0.02, 120)] * 2, [120])
    )
  ),
  'a jump of the learning rate': Regression(
    optax.adam(optax.piecewise_constant_schedule(1e-4, {80: 200}))
  ),
}


@pytest.mark.parametrize('islands', [2, 3])
@pytest.mark.parametrize('name', HEALTHY)
def test_healthy_islands_keep_their_weight(name, islands):
  result, _, shares = _run(HEALTHY[name], islands=islands)
  # The first island to show a jump cannot be told from a broken one.
  assert sum('lowered' in x for x in result.tape) <= ('jump' in name)
  assert not [x for x in result.tape if x['kind'] == 'quarantined']
  assert result.summary['tokens_merged'] == result.summary['tokens_trained']
  assert shares == pytest.approx([1 / islands] * islands, abs=0.02)


@pytest.mark.parametrize('is_limited', [True, False])
def test_a_site_with_harder_data_may_miss_the_warm_up(
  is_limited, tmp_path, monkeypatch
):
  if is_limited:  # Its reference then stays as small as it was.
    monkeypatch.setattr(references, 'age', lambda *_: None)
  task = Regression(
    optax.sgd(optax.linear_schedule(0, 2e-3, 160)),
    scale=lambda lane, _: 1 if lane == 1 else 0.1,
  )
  (tmp_path / 'plan.py').write_text(Absence(30, 230).plan())
  settings = {'chaos': str(tmp_path / 'plan.py')}
  result, _, _ = _run(task, **settings)
  assert any('lowered' in x for x in result.tape) == is_limited


def _faults(folder, *faults):
  """Returns the setting for faults that are given as arguments of `Fault`."""
  (folder / 'plan.py').write_text(
    'from diloco_jax.chaos import plan, real\n'
    'def get_plan(islands, seed):\n'
    f'  return real.RunPlan(tuple(plan.Fault(*x) for x in {faults!r}))\n'
  )
  return {'chaos': str(folder / 'plan.py')}


def _crash(at):
  return at, plan.CRASH_SYNCER, plan.SYNCER, 1.0


def _is_limited(result):
  return 'outlier' in result.summary['refusals'] or any(
    'lowered' in x for x in result.tape
  )


@pytest.mark.parametrize('low', [0.1, 0.001])
@pytest.mark.parametrize('is_limited', [True, False])
def test_a_restarted_syncer_knows_the_earlier_norms(
  is_limited, low, tmp_path, monkeypatch
):
  if is_limited:
    monkeypatch.setattr(references, 'log', lambda _, rnd, __: rnd)

  def scale(lane, step):
    """Island 1 reaches a warm restart ten steps before its peer."""
    return low if 30 < step < 170 - 10 * lane else 1.0

  result, _, _ = _run(
    Regression(optax.sgd(0.005), 1.0, scale),
    **_faults(tmp_path, _crash(50.0), _crash(80.0)),
  )
  assert sum(x['kind'] == 'recovered' for x in result.tape) == 2
  assert _is_limited(result) == is_limited


@pytest.mark.parametrize('is_limited', [True, False])
def test_late_islands_get_the_reference_of_their_data(
  is_limited, tmp_path, monkeypatch
):
  if is_limited:
    monkeypatch.setattr(references, 'inherit_peaks', lambda *_: None)

  class Shared(tasks.Bursts):
    """The late islands miss the first burst, and island 1 has the second."""

    def training(self, lease):
      offset = lease.lane * tasks.SOURCE + (0 if lease.lane == 1 else 32)
      return Numbered(self.source, tasks.BATCH, lease, 0).starting_at(offset)

  class Numbered(samples.Batches):
    def starting_at(self, offset):
      self.numbers = itertools.count(offset, tasks.BATCH)
      return self

    def __next__(self):
      rows = next(self.numbers) + np.arange(tasks.BATCH)
      return super().__next__() | {'row': rows}

  late = [(0.0, plan.JOIN_LATE, k, 20.0) for k in (0, 2)]
  config = configured(
    _faults(tmp_path, *late)
    | {'islands': 3, 'steps': 80}
    | {'sync.limits.start_timeout_s': 2.0}
  )
  with contextlib.chdir(tmp_path):
    result = diloco_jax.run(Shared(), config, 'virtual')
  assert _is_limited(result) == is_limited


def test_going_back_forgets_the_norms_of_the_abandoned_steps():
  task = Regression(
    optax.sgd(0.005), 1.0, lambda _, step: 10 if step > 40 else 1
  )
  result, _, _ = _run(task, steps=80)
  settings = Settings(
    islands=2,
    sizes=(128, 128),
    fingerprint='f',
    config_hash='c',
    period=4,
    overlap=1,
    steps=80,
  )
  end = tape_reader.read_tape(settings, result.tape)
  early = [x[5] for x in end.history]
  back = tape_reader.taken_back(
    end, 2, [x.version for x in early], [x.digest for x in early]
  )
  for abandoned, restored in zip(end.history, back.history, strict=True):
    for island in 0, 1:
      old, new = (x[-1].references[island][0] for x in (abandoned, restored))
      ratio = old / new
      assert ratio == pytest.approx(10, rel=0.3)


def test_a_site_may_have_harder_data_after_a_restart(tmp_path):
  """Its own earlier norms must not be held against it."""
  task = _broken(10)
  crash = (38.0, plan.CRASH_SYNCER, plan.SYNCER, 8.0)
  assert not _is_limited(_run(task, **_faults(tmp_path, crash))[0])


@pytest.mark.parametrize('factor', [20, 100])
def test_a_restarted_syncer_still_limits_a_broken_island(factor, tmp_path):
  _, loss, shares = _run(_broken(factor), **_faults(tmp_path, _crash(12.0)))
  assert shares[1] < 0.3
  assert loss < 1.02


def _broken(factor):
  return Regression(
    optax.sgd(0.005),
    1.0,
    lambda lane, step: factor if lane == 1 and step > 40 else 1,
  )


@pytest.mark.parametrize('islands', [2, 3])
@pytest.mark.parametrize('factor', [10, 100])
def test_an_island_that_breaks_loses_its_weight(factor, islands):
  _, loss, shares = _run(_broken(factor), islands=islands)
  assert shares[1] < 0.6 / islands
  assert loss < 1.02


def test_a_broken_island_that_is_alone_in_a_merge_changes_nothing():
  settings = {
    'sync.round_members': 'each',
    'sync.block': True,
    'sync.overlap': 0,
    'sync.limits.norm_factor_max': 4.0,
  }
  assert _run(_broken(100), **settings)[1] < 1.05


def test_without_guards_every_update_has_the_plain_weight():
  result, _, _ = _run(
    _broken(100),
    **{
      'sync.guards': False,
      'sync.merge': 'mean',
      'launch.unequal': '0.launch.speed=0.3',
    },
  )
  inputs = [
    x for line in result.tape if line['kind'] == 'merge' for x in line['inputs']
  ]
  assert [x[5] for x in inputs] == [x[4] ** 2 / x[3] for x in inputs]
  assert 'outlier' not in result.summary['refusals']


def test_weights_are_continuous_in_the_length():
  lengths = np.geomspace(0.1, 10, 1000)
  found, _ = weights.by_length(lengths, lengths, averages=True)
  assert np.abs(np.diff(np.log(found))).max() < 0.02
  assert (found[0], found[-1]) == pytest.approx((0.1**0.5, 0.1))


def test_islands_with_the_same_data_count_as_one_site():
  assert weights.by_site([6, 4, 1], 'aab') == pytest.approx([1, 1, 10**0.7])


def test_an_island_whose_norm_rises_is_named():
  def scale(lane, step):
    return 4.0 if lane == 1 and step > 120 else 1.0

  result, _, _ = _run(Regression(optax.sgd(0.1), scale=scale))
  named = [
    x['island'] for x in result.summary['contributions'] if x['warnings']
  ]
  assert named == [1]
