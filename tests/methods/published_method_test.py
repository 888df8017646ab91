"""The method `decoupled_diloco` against the paper's algorithms in NumPy.

Three unequal islands train in virtual time. The fastest one crashes, and returns with a
peer's optimizer state. NumPy repeats the run from the schedule in its event logs.
"""

import collections
import functools
import itertools

import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax.chaos import plan
from diloco_jax.telemetry.event_log.tape import iterate_tape
from tests.comparisons import regression
from tests.methods import published_algorithms as paper

pytestmark = pytest.mark.integration
# The learning rate decays over 32 steps, a power of two, and so ends at exactly zero.
# Otherwise it can end at 1e-9, and RDA scales that rounding error to a unit vector.
STEPS, PERIOD, FRAGMENTS = 40, 8, 4
STRIDE = PERIOD // FRAGMENTS
SPEEDS, BATCHES = (1.0, 0.6, 0.25), (4, 8, 2)
RATES = {'lr': 0.02, 'outer_lr': 0.7, 'outer_momentum': 0.5}
CRASH = plan.Fault(20.3, plan.CRASH_ISLAND, 0, 12.0)
# The embedding shares its fragment with the bias, so one merge uses both rules.
SHAPES = {
  'first': (4, 5),
  'second': (6, 3),
  'third': (4, 4),
  'embedding': (5, 2),
  'bias': (7,),
}
Run = collections.namedtuple('Run', 'params syncer islands')


def tensors(seed):
  rng = np.random.default_rng(seed)
  return {k: np.float32(rng.normal(0, 0.15, x)) for k, x in SHAPES.items()}


INITIAL = tensors(9)
TARGETS = [tensors(k) for k in range(len(SPEEDS))]


class Quadratic:
  """Each island has its own optimum."""

  def __init__(self, config):
    self.rows = config.data.batch

  def init(self, key):
    return {k: jnp.asarray(x) for k, x in INITIAL.items()}, {}

  def loss(self, params, state, batch, key, train):
    errors = [jnp.sum((x - batch[k].mean(0)) ** 2) for k, x in params.items()]
    return 1 + sum(errors) / 2, (state, {})

  def batches(self, split, lease):
    target = TARGETS[lease.lane if split == 'train' else 0]
    batch = {k: np.stack([x] * self.rows) for k, x in target.items()}
    return itertools.repeat(batch) if split == 'train' else [batch]


def gradient(target, params):
  return {k: x - target[k] for k, x in params.items()}


def train(folder, settings):
  """Returns the result of a run, and the event logs of its syncer and its islands."""
  config = diloco_jax.config.default_config()
  unequal = [
    f'{k}.launch.speed={SPEEDS[k]},{k}.data.batch={BATCHES[k]}' for k in (1, 2)
  ]
  config.update_from_flattened_dict(
    {
      'method': 'decoupled_diloco',
      'method_args': RATES,
      'islands': len(SPEEDS),
      'steps': STEPS,
      'sync.period': PERIOD,
      'data.batch': BATCHES[0],
      'launch.unequal': ','.join(unequal),
      'mesh.data': 1,
      'checkpoint.every_s': 0.0,
      'metrics.tensorboard': False,
    }
    | settings
  )
  config.chaos = regression.config_of({}, [CRASH], folder).chaos
  result = diloco_jax.run(Quadratic, config, 'virtual', workdir=folder / 'run')
  names = ['syncer'] + [f'island_{k}' for k in range(len(SPEEDS))]
  syncer, *islands = (
    list(iterate_tape(folder / f'run/tape/{x}.jsonl')) for x in names
  )
  return Run(result.params, syncer, islands)


@pytest.fixture(scope='module')
def run(tmp_path_factory):
  return train(tmp_path_factory.mktemp('published'), {})


def entries(log):
  """Yields the time, the kind and the fields of each decision, event or message."""
  for line in log:
    fields = line.get('event', line)
    fields = fields.get('message', fields)
    yield line['t_s'], fields.get('_', line['kind']), fields


def lines(log, kind):
  return [x for x in log if x['kind'] == kind]


def learner_of(fields):
  return fields['island'], fields['incarnation']


def island_schedule(log):
  learner, steps = None, 0
  for time, kind, x in entries(log):
    match kind:
      case 'Welcome':
        learner, steps = learner_of(x), 0
      case 'Staged':
        yield paper.Receive(time, learner, x['fragment'], x['version'][1])
      case 'Donation':
        yield paper.Inherit(time, learner, learner_of(x), x['step'])
      case 'Start':
        yield paper.Progress(time, learner, 0, x['progress'][0], 1.0)
        yield paper.Adopt(time, learner)
      case 'Pace':
        value, rate = x['progress'][0], x['per_step'][0]
        yield paper.Progress(time, learner, x['step'], value, rate)
      case 'Boundary':
        if x['step'] > steps:  # In the last rounds, an island takes no steps.
          steps += 1
          yield paper.Step(time, learner)
        yield paper.Adopt(time, learner)
      case 'Encoded':
        yield paper.Capture(time, learner, x['fragment'], x['capture'][1])


def syncer_schedule(log):
  for time, kind, x in entries(log):
    match kind:
      case 'joined':
        yield paper.Join(time, learner_of(x))
      case 'lapsed':
        yield paper.Lapse(time, learner_of(x))
      case 'Report':
        yield paper.Report(time, learner_of(x), x['step'])
      case 'merge':
        captures = [(tuple(y[:2]), y[2]) for y in x['inputs']]
        yield paper.Merge(time, x['fragment'], captures)


def schedule_of(run):
  parts = [syncer_schedule(run.syncer), *map(island_schedule, run.islands)]
  return sorted(itertools.chain(*parts), key=lambda x: x.time)


def regular_rounds(run):
  """Returns the openings of all rounds but the last one of each fragment."""
  return [x for x in lines(run.syncer, 'round_opened') if x['slot'] >= 0]


def check_opening_times(run):
  (end,) = lines(run.syncer, 'draining')
  schedule = [x for x in syncer_schedule(run.syncer) if x.time < end['t_s']]
  expected = paper.opening_times(schedule, STRIDE)
  opened = [x['t_s'] for x in regular_rounds(run)]
  assert opened == pytest.approx(expected, abs=1e-5), 'The openings differ.'


def test_numpy_ends_with_the_same_parameters(run):
  fragments = paper.balanced_fragments(INITIAL, FRAGMENTS)
  (start,) = lines(run.syncer, 'run_started')
  assert start['sizes'] == [sum(INITIAL[k].size for k in x) for x in fragments]
  expected = paper.train(
    schedule_of(run),
    paper.Syncer(
      INITIAL, fragments, RATES['outer_lr'], RATES['outer_momentum']
    ),
    paper.ClippedAdamW(RATES['lr'], STEPS, PERIOD),
    [functools.partial(gradient, x) for x in TARGETS],
    BATCHES,
  )
  for name, initial in INITIAL.items():
    assert np.abs(expected[name] - initial).max() > 0.05
    np.testing.assert_allclose(
      run.params[name], expected[name], rtol=0, atol=2e-5, err_msg=name
    )


def test_the_global_step_is_the_mean_of_the_steps(run):
  """NumPy takes the global step from the syncer's messages, so this checks them."""
  steps, lags = 0, []
  for event in schedule_of(run):
    steps += isinstance(event, paper.Step)
    if isinstance(event, paper.Progress):
      lags.append(steps - event.value * len(SPEEDS))
  assert len(lags) > STEPS
  # A report can be on its way, and a crash loses the steps that were not merged.
  assert -1e-6 < min(lags) <= max(lags) < STRIDE + 1e-6


def test_rounds_open_when_the_quorum_has_taken_its_steps(run):
  check_opening_times(run)
  fragments = [x['fragment'] for x in regular_rounds(run)]
  assert len(fragments) > STEPS // STRIDE
  assert fragments == [k % FRAGMENTS for k in range(len(fragments))]


def test_rounds_close_within_a_step_of_their_first_contribution(run):
  first, closed = {}, {}
  for time, kind, x in entries(run.syncer):
    if kind == 'Contribution':
      first.setdefault(tuple(x['round']), time)
    elif kind == 'round_closed':
      closed[tuple(x['round'])] = time
  for x in regular_rounds(run):
    key, step_s = tuple(x['round']), 1 / max(SPEEDS[k] for k in x['members'])
    assert closed[key] - first[key] <= step_s + 1e-5


def test_the_slow_island_misses_rounds_and_the_crashed_one_returns(run):
  merges = [x for x in lines(run.syncer, 'merge') if not x['drain']]
  present = [{tuple(y[:2]) for y in x['inputs']} for x in merges]
  late = [[2, 'late'] in x['left_out'] for x in merges]
  assert late == [(2, 1) not in x for x in present]
  assert len(merges) / 3 < sum(late) < len(merges)
  assert set.union(*present) == {(0, 1), (0, 2), (1, 1), (2, 1)}
  assert any(0 not in x['members'] for x in regular_rounds(run))
  assert lines(run.syncer, 'joined')[-1]['entry'] == 'peer_state'


def test_the_pace_of_the_majority_fails_the_check(run, tmp_path):
  other = train(
    tmp_path, {'sync.pace': 'majority', 'method_overrides': 'sync.pace'}
  )
  with pytest.raises(AssertionError, match='The openings differ'):
    check_opening_times(other)
  assert len(regular_rounds(other)) < len(regular_rounds(run))
