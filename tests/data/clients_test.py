"""`samples.Clients` gives each island another client in each round."""

import collections
import itertools
import pickle
import signal

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax.chaos import plan
from diloco_jax.chaos import real
from diloco_jax.data import samples
from diloco_jax.data import sources
from diloco_jax.errors import UserError
from diloco_jax.methods import METHODS
from diloco_jax.methods import Method
from diloco_jax.runtimes.virtual import islands

BATCH, STEPS = 4, 3


class Population:
  """Client k has 1 + k % 20 rows, and is made on demand."""

  def __init__(self, count):
    self.count = count

  def __len__(self):
    return self.count

  def __getitem__(self, k):
    rows = np.arange(1 + k % 20, dtype=np.int32)
    return sources.Arrays(row=rows, client=np.full_like(rows, k))


def clients(count=30, lane=0, lanes=8, begin=0, end=-1, seed=0, **more):
  lease = samples.Lease(lane, lanes, begin * BATCH, end)
  more = {'steps': STEPS} | more
  return samples.Clients(Population(count), BATCH, lease, seed, **more)


def rounds(batches, count):
  """Returns the client and the row of each sample, as [round, sample] arrays."""
  read = list(itertools.islice(batches, count * STEPS))
  return [
    np.reshape([x[k] for x in read], (count, -1)) for k in ('client', 'row')
  ]


@pytest.mark.parametrize('sizes', [None, [1e12, *[1] * 7]])
def test_islands_never_share_a_client_even_if_all_take_part(sizes):
  owners = np.array(
    [rounds(clients(8, k, sizes=sizes), 20)[0] for k in range(8)]
  )
  assert (owners == owners[..., :1]).all()
  assert all(sorted(x) == [*range(8)] for x in owners[..., 0].T)


def test_a_round_reads_its_rows_in_shuffled_epochs():
  owners, rows = rounds(clients(), 60)
  for size, own in zip(1 + owners[:, 0] % 20, rows, strict=True):
    assert all(
      len(set(own[k : k + size])) == len(own[k : k + size])
      for k in range(0, len(own), size)
    )
  assert len({tuple(x) for x in rows[owners[:, 0] % 20 > 10]}) > 10


def test_any_position_is_found_at_once_for_any_number_of_islands():
  far = 10**9 * STEPS
  expected = rounds(clients(10**6, 5, begin=far), 3)
  later = clients(10**6, 5, lanes=99, begin=far + STEPS - 1)
  next(later)
  for x in later, pickle.loads(pickle.dumps(later)):
    np.testing.assert_array_equal(rounds(x, 2), [y[1:] for y in expected])
  assert len(list(clients(end=5 * BATCH + 1))) == 5
  assert (rounds(clients(seed=1), 9)[0] != rounds(clients(), 9)[0]).any()


@pytest.mark.parametrize(
  ('sizes', 'shares'), [(None, [0.25] * 4), ([6, 3, 0, 1], [0.6, 0.3, 0, 0.1])]
)
def test_clients_are_drawn_in_proportion_to_their_sizes(sizes, shares):
  counts = collections.Counter(rounds(clients(4, sizes=sizes), 2000)[0][:, 0])
  assert [counts[k] / 2000 for k in range(4)] == pytest.approx(shares, abs=0.03)
  assert bool(counts[2]) == (sizes is None)


@pytest.mark.parametrize(
  ('arguments', 'text'),
  [
    ({'count': 3, 'lane': 3}, 'none for island 3'),
    ({'count': 3, 'lane': 1, 'sizes': [0, 1, 0]}, 'none for island 1'),
    ({'count': 2, 'sizes': [1, -1]}, 'sizes'),
    ({'sizes': [1, 2]}, 'each of the 30'),
    ({'steps': 0}, 'steps'),
    ({'seed': -1}, 'seed'),
  ],
)
def test_bad_arguments_are_refused(arguments, text):
  with pytest.raises(UserError, match=text):
    clients(**arguments)


def test_an_empty_client_is_named_with_its_island():
  lease = samples.Lease(1, 2, 0, -1)
  with pytest.raises(UserError, match=r'client . of island 1'):
    next(samples.Clients([[], []], BATCH, lease, 0, steps=1))
  with pytest.raises(UserError, match='island 1'):
    samples.Batches([], BATCH, lease, 0)


class Tally:
  """Each step of SGD with a rate of 1 adds 1 to the weight of its client."""

  def __init__(self, config):
    self.seed = config.seed

  def init(self, key):
    return {'w': jnp.zeros(30)}, {}

  def loss(self, params, state, batch, key, train):
    return -params['w'][batch['client']].mean(), (state, {})

  def batches(self, split, lease):
    if split != 'train':
      return [next(clients())]
    return samples.Clients(Population(30), BATCH, lease, self.seed, steps=STEPS)


class Contributions(list):
  """It collects the clients of each merged contribution."""

  def on_merge(self, merge):
    self.extend(
      np.flatnonzero(abs(x['w']) > 1e-3).tolist() for x in merge.deltas
    )


def _config(count):
  config = diloco_jax.config.default_config()
  config.islands, config.steps, config.sync.period = 4, count * STEPS, STEPS
  config.data.batch, config.metrics.tensorboard = BATCH, False
  return config


def averaging(setup):
  return Method(optax.sgd(1.0), optax.sgd(1.0), setup.period)


def parallel(setup):
  return METHODS['parallel_adamw'](setup)._replace(inner=optax.sgd(1.0))


def fedbuff(setup):
  return METHODS['fedbuff'](setup)._replace(inner=optax.sgd(1.0))


@pytest.mark.integration
@pytest.mark.parametrize(
  ('method', 'runtime'),
  [
    (averaging, 'virtual'),
    (averaging, 'one_program'),
    (averaging, 'threads'),
    (parallel, 'virtual'),
  ],
)
def test_all_runtimes_train_on_the_drawn_clients(method, runtime):
  drawn = [rounds(clients(lane=k), 5)[0][:, 0] for k in range(4)]
  expected = np.bincount(np.ravel(drawn), minlength=30) * STEPS / 4
  result = diloco_jax.run(Tally, _config(5), runtime, method=method)
  np.testing.assert_allclose(result.params['w'], expected, atol=1e-5)


def get_plan(islands, seed):
  crashes = (1, 7.5), (2, 13.2), (1, 20.7), (0, 22.0), (3, 31.9)
  return real.RunPlan(
    tuple(plan.Fault(at, plan.CRASH_ISLAND, k, 2.5) for k, at in crashes)
  )


@pytest.mark.integration
@pytest.mark.parametrize('event', ['crashes', 'resume'])
def test_each_contribution_of_fedbuff_stays_one_clients(
  event, tmp_path, monkeypatch, request
):
  config, seen = _config(14), Contributions()
  config.launch.unequal = '0.launch.speed=0.4'

  def train():
    return diloco_jax.run(
      Tally, config, 'virtual', tmp_path, method=fedbuff, callback=seen
    )

  if event == 'crashes':
    config.chaos, config.checkpoint.every_s = __file__, 5.0
  else:
    # A shell starts its background jobs with SIGINT ignored.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    request.addfinalizer(lambda: signal.signal(signal.SIGINT, before))
    step, count = islands.Training.step, itertools.count()

    def interrupted(*arguments):
      if next(count) in (40, 91):
        signal.raise_signal(signal.SIGINT)
      return step(*arguments)

    monkeypatch.setattr(islands.Training, 'step', interrupted)
    for _ in range(2):
      with pytest.raises(KeyboardInterrupt):
        train()
  summary = train().summary
  assert summary['faults'] if event == 'crashes' else summary['resumes'] == 2
  assert len(seen) > 40 and [x for x in seen if len(x) != 1] == []


@pytest.mark.integration
@pytest.mark.parametrize('method', [averaging, fedbuff])
def test_an_extended_run_begins_with_new_rounds(method, tmp_path):
  config, seen = _config(3), Contributions()
  config.inner.total_steps = 7 * STEPS
  for config.steps in 2 * STEPS + 1, 7 * STEPS:
    diloco_jax.run(
      Tally, config, 'threads', tmp_path, method=method, callback=seen
    )
  assert len(seen) > 12 and [x for x in seen if len(x) > 1] == []


def test_a_phase_shifts_the_rounds_and_draws_other_clients():
  shifted = clients(10**6, begin=1)
  shifted.phase = 1
  drawn, _ = rounds(shifted, 5)
  assert (drawn == drawn[:, :1]).all()
  assert not set(drawn.flat) & set(rounds(clients(10**6), 6)[0].flat)


def test_a_round_of_very_many_steps_needs_little_memory():
  assert len(next(clients(steps=10**12))['row']) == BATCH
