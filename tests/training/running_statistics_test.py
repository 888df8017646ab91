"""An estimate of the model state keeps what an island has learned."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax.data.samples import Lease
from diloco_jax.training import model_evaluation
from diloco_jax.training import running_statistics


@jax.jit
def forward(state, batch):
  """Of two moving averages, one feeds a codebook and one is only a statistic."""
  sums = 0.99 * state['sums'] + 0.01 * batch
  mean = 0.99 * state['mean'] + 0.01 * batch
  return state['codes'].sum(), {'codes': 2 * sums, 'mean': mean, 'sums': sums}


def test_statistics_are_estimated_anew_and_learned_averages_continue():
  def settled(trained=None):
    initial = dict.fromkeys(['codes', 'mean', 'sums'], jnp.zeros(2))
    return running_statistics.settled(
      lambda *x: forward(*x)[1], initial, [jnp.ones(2)] * 20, trained
    )

  state = dict.fromkeys(['codes', 'mean', 'sums'], jnp.full(2, 5.0))
  found = settled(running_statistics.Trained(state, forward))
  np.testing.assert_array_equal(found['mean'], settled()['mean'])
  np.testing.assert_allclose(found['codes'], 2 * (1 + 4 * 0.99**20), rtol=1e-5)


def _estimate(momentum, batches, trained, scale=lambda count: 1.0):
  """Returns the estimated mean of batches, as a model with a counter uses it."""

  @jax.jit
  def step(state, batch):
    count = state['count'] + 1
    m = momentum(count)
    return 0.0, {'count': count, 'mean': m * state['mean'] + (1 - m) * batch}

  def used(state):
    return float(state['mean'][0] / scale(int(state['count'])))

  def evaluate(state, batch):
    return (used(state) - float(batch[0])) ** 2

  initial = {'count': jnp.int32(0), 'mean': jnp.zeros(2)}
  own = {'count': jnp.int32(100), 'mean': jnp.full(2, trained)}
  return used(
    running_statistics.settled(
      lambda *x: step(*x)[1],
      initial,
      [jnp.full(2, x) for x in batches],
      running_statistics.Trained(own, step, evaluate),
    )
  )


@pytest.mark.parametrize(
  'momentum', [lambda n: 1 - 1 / n, lambda n: (1 + n) / (10 + n)]
)
def test_the_momentum_may_depend_on_a_counter(momentum):
  assert _estimate(momentum, [5.0] * 50, 1.0) == pytest.approx(5, rel=0.02)


@pytest.mark.parametrize('position', [0, 3, 9, 30, 49])
def test_one_outlier_is_left_out_even_if_the_island_has_read_it(position):
  batches = [5e4 if k == position else 5.0 for k in range(50)]
  assert _estimate(lambda n: 0.999, batches, 55.0) == pytest.approx(5, rel=1e-3)


def test_the_islands_state_is_delivered_if_the_estimate_is_clearly_worse():
  def share(count):  # The model corrects the bias itself.
    return 1 - 0.99**count

  found = _estimate(lambda n: 0.99, [5.0] * 50, 5.1 * share(100), share)
  assert found == pytest.approx(5.1)


@jax.jit
def _normalize(state, batch):
  return 0.1, {'var': 0.99 * state['var'] + 0.01 * batch}


def _variances(unusual, own=None, can_evaluate=True):
  """Estimates the variances of a dense and a sparse column from 50 batches."""

  def evaluate(state, batch):
    scaled = np.sqrt(batch / (np.abs(state['var']) + 1e-5))
    return 0.1 + (scaled[0] - 1) ** 2 + 0.01 * scaled[1] ** 2

  batches = [np.float32(unusual.get(k, (1, 0))) for k in range(50)]
  state = own and {'var': jnp.float32(own)}
  return running_statistics.settled(
    lambda *x: _normalize(*x)[1],
    {'var': jnp.ones(2)},
    iter(batches),
    own and running_statistics.Trained(state, _normalize, evaluate),
    evaluate if can_evaluate else None,
  )['var']


@pytest.mark.parametrize('own', [None, (1, 0), (1e7, 1e2)])
@pytest.mark.parametrize('corrupt', [(), (0,), (25, 40)])
@pytest.mark.parametrize('rare', [(30,), range(3, 50, 7)])
def test_rare_values_are_kept_and_corrupt_batches_are_not(rare, corrupt, own):
  unusual = dict.fromkeys(rare, (1, 1e4)) | dict.fromkeys(corrupt, (1e9, 0))
  dense, sparse = _variances(unusual, own)
  assert dense == pytest.approx(1, rel=1e-3)
  assert sparse == pytest.approx(1e4 * len(rare) / 50, rel=0.4)


@pytest.mark.parametrize('factor', [1.2, 1.45, 3.0])
def test_a_rare_variance_is_about_as_large_as_the_islands(factor):
  rare = {30: (1, 10)}
  own = factor * float(_variances(rare)[1])
  found = _variances(rare, own=(factor, own))
  np.testing.assert_allclose(found, [1, own], rtol=1e-3)


def test_a_better_state_of_an_island_gets_the_variance_of_a_rare_feature():
  def evaluate(state, batch):
    return 0.1 + (state['var'][0] - 2) ** 2

  found = running_statistics.settled(
    lambda *x: _normalize(*x)[1],
    {'var': jnp.ones(2)},
    [np.float32([1, 50 * (k == 30)]) for k in range(50)],
    running_statistics.Trained(
      {'var': jnp.float32([2, 0.1])}, _normalize, evaluate
    ),
  )
  estimated = _variances({30: (1, 50)})[1]
  np.testing.assert_allclose(found['var'], [2, estimated], rtol=1e-3)


def test_a_heavy_tail_is_kept():
  tail = {20 + k: (4.0**k, 0) for k in range(7)}
  assert _variances(tail)[0] > 4.0**6 / 50


def _of_islands(variances, evaluate):
  """Estimates one variance from the batches of several islands."""
  return running_statistics.settled(
    lambda state, batch: {'var': 0.9 * state['var'] + 0.1 * batch},
    {'var': jnp.ones(1)},
    [np.float32([x]) for x in variances],
    evaluate=evaluate,
    are_alike=False,
  )['var'][0]


def test_several_islands_keep_the_moving_average_of_a_heavy_tail():
  variances = [50.0 if k == 47 else 1.0 for k in range(50)]
  moving = 1 + 49 * 0.1 * 0.9**2
  found = _of_islands(variances, lambda state, batch: 1.0)
  assert found == pytest.approx(moving, rel=0.02)


@pytest.mark.parametrize(
  ('last', 'evaluate'),
  [
    (4.0, lambda state, batch: 1.0),
    (50.0, lambda state, batch: float(state['var'][0])),
  ],
  ids=['a regular feature', 'a higher variance does harm'],
)
def test_otherwise_the_last_island_has_no_larger_weight(last, evaluate):
  variances = [*[1.0] * 45, *[last] * 5]
  found = _of_islands(variances, evaluate)
  assert found == pytest.approx(np.mean(variances), rel=1e-3)


def _needs_unit_variance(state, batch):
  """A wrong variance raises a batch's loss in proportion to its own variance."""
  return 0.1 + float(batch[0] * (abs(state['var'][0]) ** 0.5 - 1) ** 2)


@pytest.mark.parametrize('islands', [5, 10, 25, 50])
def test_a_higher_variance_may_not_harm_the_one_island_with_a_feature(islands):
  variances = ([0.0] * (islands - 1) + [float(islands)]) * (50 // islands)
  found = _of_islands(variances, _needs_unit_variance)
  assert found == pytest.approx(1, rel=0.02)


def _needs_its_own_variance(state, batch):
  return 0.1 + 4 * (np.sqrt(float(batch[0] / state['var'][0])) - 1) ** 2


def _in_turn(islands, variance):
  """Returns the variances of the batches that an evaluation reads."""

  def read(split, lease):
    return (np.float32(variance(lease.lane, k)) for k in itertools.count())

  leases = [Lease(k, islands, 0, -1) for k in range(islands)]
  return [x for _, x in model_evaluation._StateBatches(read, leases)]


@pytest.mark.parametrize('islands', [5, 16, 25, 50])
@pytest.mark.parametrize('corrupt', [{3}, {1, 3}])
def test_several_islands_forget_corrupt_batches_that_are_no_outliers(
  islands, corrupt
):
  variances = _in_turn(
    islands,
    lambda island, turn: 64.0 if island in corrupt and turn == 0 else 1.0,
  )
  found = _of_islands(variances, _needs_its_own_variance)
  assert found == pytest.approx(1, rel=0.02)


@pytest.mark.parametrize('islands', [10, 17, 25, 50])
def test_an_island_with_large_values_is_not_forgotten_as_corrupt(islands):
  variances = _in_turn(
    islands, lambda island, turn: 64.0 if island == 0 else 1.0
  )
  found = _of_islands(variances, _needs_its_own_variance)
  assert found == pytest.approx(np.mean(variances), rel=1e-3)


def test_many_corrupt_batches_that_the_island_has_not_read_are_left_out():
  corrupt = dict.fromkeys(range(3, 50, 7), (1e8, 0))
  assert _variances(corrupt, own=(1.1, 0))[0] == pytest.approx(1, rel=1e-3)


def test_an_island_supplies_a_value_that_the_estimate_has_not_seen():
  np.testing.assert_allclose(_variances({}, own=(1.2, 40)), [1, 40], rtol=1e-3)


@pytest.mark.parametrize(('count', 'is_kept'), [(2, False), (3, True)])
def test_without_an_evaluation_frequent_outliers_are_kept(count, is_kept):
  unusual = dict.fromkeys(range(20, 20 + count), (1, 1e4))
  assert (_variances(unusual, can_evaluate=False)[1] > 100) == is_kept
