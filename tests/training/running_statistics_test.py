"""An estimate of the model state keeps what an island has learned."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from diloco_jax.data import samples
from diloco_jax.data import sources
from diloco_jax.data.samples import Lease
from diloco_jax.training import model_evaluation
from diloco_jax.training import running_statistics


@jax.jit
def forward(state, batch):
  """Of two moving averages, one feeds a codebook and one is only a statistic."""
  sums = 0.99 * state['sums'] + 0.01 * batch
  mean = 0.99 * state['mean'] + 0.01 * batch
  return state['codes'].sum(), {'codes': 2 * sums, 'mean': mean, 'sums': sums}


def distance(state, batch):
  return float(abs(state['mean'] - batch).sum())


def test_statistics_are_estimated_anew_and_learned_averages_continue():
  def settled(trained=None):
    initial = dict.fromkeys(['codes', 'mean', 'sums'], jnp.zeros(2))
    return running_statistics.settled(
      lambda *x: forward(*x)[1], initial, lambda: [jnp.ones(2)] * 20, trained
    )

  state = dict.fromkeys(['codes', 'mean', 'sums'], jnp.full(2, 5.0))
  trained = running_statistics.Trained(state, forward, evaluate=distance)
  found = settled(trained)
  np.testing.assert_array_equal(found['mean'], settled()['mean'])
  np.testing.assert_allclose(found['codes'], 2 * (1 + 4 * 0.99**20), rtol=1e-5)


def _estimate(momentum, batches, trained=1.0):
  """Returns the estimated mean of batches, for a model with a counter."""

  @jax.jit
  def step(state, batch):
    count = state['count'] + 1
    m = momentum(count)
    return 0.0, {'count': count, 'mean': m * state['mean'] + (1 - m) * batch}

  initial = {'count': jnp.int32(0), 'mean': jnp.ones(2)}
  own = {'count': jnp.int32(100), 'mean': jnp.full(2, trained)}

  def prefers_the_estimate(state, batch):
    return float(state['mean'][0] == np.float32(trained))

  found = running_statistics.settled(
    lambda *x: step(*x)[1],
    initial,
    lambda: (jnp.full(2, x) for x in batches),
    running_statistics.Trained(own, step, evaluate=prefers_the_estimate),
  )
  return float(found['mean'][0])


@pytest.mark.parametrize(
  'momentum', [lambda n: 1 - 1 / n, lambda n: (1 + n) / (10 + n)]
)
def test_the_momentum_may_depend_on_a_counter(momentum):
  assert _estimate(momentum, [5.0] * 50) == pytest.approx(5, rel=0.02)
  # The first batches must not count for much more than the others.
  batches = [4.0] * 7 + [5.0] * 400
  assert _estimate(momentum, batches) == pytest.approx(5, rel=0.02)


@pytest.mark.parametrize('is_corrected', [False, True])
@pytest.mark.parametrize('dtype', [jnp.int32, jnp.float32])
def test_a_model_may_correct_its_average_by_a_counter(is_corrected, dtype):
  def step(state, batch):
    return 0.0, {'n': state['n'] + 1, 'h': 0.99 * state['h'] + 0.01 * batch}

  def used(state, batch=None):
    return float(state['h'][0] / (1 - is_corrected * 0.99 ** float(state['n'])))

  own = {'n': dtype(20), 'h': jnp.full(2, 5 * (1 - 0.99**20))}
  found = running_statistics.settled(
    lambda *x: step(*x)[1],
    {'n': dtype(0), 'h': jnp.zeros(2)},
    lambda: [jnp.full(2, 5.0)] * 50,
    running_statistics.Trained(
      own, step, evaluate=lambda *x: abs(used(*x) - 5)
    ),
  )
  assert used(found) == pytest.approx(5, rel=1e-3)


@pytest.mark.parametrize('momentum', [0.1, 0.9, 0.999])
@pytest.mark.parametrize('scale', [1e-4, 1.0, 1e4])
@pytest.mark.parametrize('rare', [0, 30, 49])
def test_a_statistic_is_the_winsorized_mean(momentum, scale, rare):
  values = scale * np.random.default_rng(rare).uniform(1, 2, 50)
  values[rare] *= 1000
  found = _estimate(lambda n: momentum, values, trained=55.0)
  wanted = np.clip(values, *np.sort(values)[[1, -2]]).mean()
  assert found == pytest.approx(wanted, rel=1e-3)


@pytest.mark.parametrize('position', [0, 3, 49])
@pytest.mark.parametrize('value', [np.nan, np.inf])
def test_only_a_batch_that_is_not_finite_is_left_out(position, value):
  values = np.arange(50.0)
  wanted = np.delete(values, position).mean()
  values[position] = value
  assert _estimate(lambda n: 0.99, values) == pytest.approx(wanted, rel=1e-3)


@pytest.mark.parametrize('islands', [1, 7, 50, 64])
def test_every_island_supplies_as_many_batches(islands):
  class Task:
    def batches(self, split, lease):
      return itertools.repeat(np.int32([lease.lane]))

  leases = [Lease(k, islands, 0, -1) for k in range(islands)]
  found = model_evaluation._in_turn(Task(), leases, 0, 50, is_final=False)
  read = [int(x[0]) for _, x in found]
  assert len(read) >= 50 and set(np.bincount(read)) == {len(read) // islands}


class Counting:
  """Each batch holds its number."""

  def __init__(self, seeks, length=10**6):
    self.seeks, self.length = seeks, length

  def batches(self, split, lease):
    first = lease.begin // 4 if self.seeks else 0
    return (np.full(4, k) for k in range(first, self.length))


class Positioned:
  def batches(self, split, lease):
    rows = sources.Arrays(x=np.arange(20_000))
    return samples.Batches(rows, 4, lease, 0)


def test_a_periodic_evaluation_seeks_in_a_loader_with_a_position():
  whole = Lease(0, 1, 0, -1)
  task = Positioned()
  found = model_evaluation._in_turn(task, [whole], 99, 50, is_final=False)
  wanted = itertools.islice(Positioned().batches('train', whole), 49, 99)
  np.testing.assert_equal([x for _, x in found], list(wanted))


@pytest.mark.parametrize(
  ('task', 'end', 'is_final', 'expected'),
  [
    (Counting(True), 5000, True, range(4200, 5000)),
    (Counting(True), 5000, False, range(50)),
    (Counting(True), 96, True, range(96)),
    (Counting(False), 5000, True, range(800)),
    (Counting(True, 900), 5000, True, range(800)),
  ],
)
def test_the_last_batches_are_read_if_the_task_seeks(
  task, end, is_final, expected
):
  leases = [Lease(0, 1, 0, -1)]
  _, most = model_evaluation._batch_counts(end, is_final=is_final)
  found = model_evaluation._in_turn(task, leases, end, most, is_final=is_final)
  assert [x[0] for _, x in found] == list(expected)


@pytest.mark.parametrize(
  ('trained', 'is_final', 'counts'),
  [
    (20, True, (50, 50)),
    (384, True, (50, 384)),
    (1600, True, (200, 800)),
    (10**6, True, (800, 800)),
    (10**6, False, (50, 50)),
  ],
)
def test_an_estimate_usually_reads_an_eighth_of_a_run(
  trained, is_final, counts
):
  assert model_evaluation._batch_counts(trained, is_final=is_final) == counts


class Scaled:
  """Divides its inputs by the root of their mean square, which it tracks."""

  def __init__(self, *, is_learned=False):
    self.is_learned = is_learned
    self.passes = 0

  def forward(self, state, batch):
    self.passes += 1
    new = 0.9 * np.asarray(state['square']) + 0.1 * np.mean(batch**2, axis=0)
    loss = self._loss(state, batch) if self.is_learned else 0.0
    return loss, {'square': jax.device_put(np.float32(new))}

  def evaluate(self, state, batch):
    self.passes += 1
    return self._loss(state, batch)

  def _loss(self, state, batch):
    """The first input is the target, and the second has a small weight."""
    x = batch / np.sqrt(np.asarray(state['square']) + 1e-5)
    return float(np.mean((x[:, 0] + 0.1 * x[:, 1] - batch[:, 0]) ** 2) + 0.1)

  def settled(self, batches, own):
    """Returns the mean squares, given 800 batches and those of an island."""
    own = {'square': jnp.float32(own)}
    found = running_statistics.settled(
      lambda *x: self.forward(*x)[1],
      {'square': jnp.ones(2)},
      lambda: batches[-200:],
      running_statistics.Trained(own, self.forward, evaluate=self.evaluate),
      lambda: batches,
    )
    return np.asarray(found['square'])


def _gaussian_batches():
  return np.random.default_rng(0).normal(size=(800, 16, 2))


@pytest.mark.parametrize('own', [(1.0, 1.0), (1.5, 1.0), (0.5, 0.5)])
def test_healthy_statistics_take_few_forward_passes(own):
  model = Scaled()
  found = model.settled(_gaussian_batches(), own)
  np.testing.assert_allclose(found, 1, rtol=0.06)
  assert model.passes < 350  # Estimating and comparing on all would take 2,400.


@pytest.mark.parametrize(
  ('positions', 'own'),
  [
    ([100, 300, 500], 0.0),  # The islands have forgotten the feature.
    ([100, 300, 500], 0.2),
    ([300], 0.2),  # The winsorized mean ignores it.
    ([790], 0.2),
  ],
)
def test_a_feature_that_the_compared_batches_lack_is_kept(positions, own):
  batches = _gaussian_batches()
  batches[:, :, 1] = 0
  batches[positions, 0, 1] = 30
  model = Scaled()
  assert model.settled(batches, (1.0, own))[1] > 0.1
  # The estimate on the recent batches has stopped early.
  assert model.passes < 1000


def test_a_larger_average_on_the_islands_extends_the_estimate():
  batches = _gaussian_batches()
  batches[:600:20, 0, 1] = 100
  found = Scaled().settled(batches, (3.0, 20.0))
  np.testing.assert_allclose(found, np.mean(batches**2, (0, 1)), rtol=0.05)


@pytest.mark.parametrize('position', [5, 605, 790])
def test_a_corrupt_batch_does_not_ruin_a_statistic(position):
  batches = _gaussian_batches()
  batches[position] *= 1e4
  found = Scaled().settled(batches, (1e4, 1e4))
  np.testing.assert_allclose(found, 1, rtol=0.06)


@pytest.mark.parametrize(
  ('position', 'own'),
  [
    (45, 1.0),  # Only the continuation has read it.
    (605, 1.0),  # It is among the batches of the comparison.
    (605, 50.0),
    (790, 50.0),
  ],
)
def test_a_corrupt_batch_does_not_ruin_a_learned_state(position, own):
  batches = _gaussian_batches()
  batches[position] *= 1e4
  found = Scaled(is_learned=True).settled(batches, (own, own))
  np.testing.assert_allclose(found, 1, rtol=0.4)


def test_statistics_are_estimated_with_the_learned_state_that_wins():
  def step(state, batch):
    shifted = batch - state['shift']
    new = {'shift': batch, 'mean': shifted}
    return shifted.sum(), {k: 0.9 * x + 0.1 * new[k] for k, x in state.items()}

  def evaluate(state, batch):
    return float(abs(batch - state['shift']).sum() + abs(state['mean']).sum())

  recent = [jnp.ones(2)] * 50
  found = running_statistics.settled(
    lambda *x: step(*x)[1],
    {'shift': jnp.zeros(2), 'mean': jnp.zeros(2)},
    lambda: recent,
    running_statistics.Trained(
      {'shift': jnp.ones(2), 'mean': jnp.ones(2)}, step, evaluate=evaluate
    ),
    lambda: [*recent[1:], jnp.full(2, 1e4), *recent],
  )
  np.testing.assert_allclose(found['shift'], 1)
  np.testing.assert_allclose(found['mean'], 0, atol=1e-5)


def test_the_islands_mean_follows_their_steps():
  states = [(k, {'x': np.float32([k]), 'n': np.int32(k)}) for k in (1, 3)]
  assert running_statistics.mean_of(states) == {'x': 2.5, 'n': 3}
