"""What becomes of the samples of an epoch while islands come and go.

The syncer's own ledger leases them, in a simulated run; the batches are real.
"""

import collections

from absl.testing import absltest
from absl.testing import parameterized
import pytest

from diloco_jax.chaos import plan
from diloco_jax.data import samples
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import settings as settings_lib
from diloco_jax.runtimes.virtual.engine.network import NetworkSettings
from diloco_jax.runtimes.virtual.engine.observer import Observer
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.symbolic_backend import TimingIsland
from diloco_jax.simulation import swarm

pytestmark = pytest.mark.integration

SIZE = 2003  # samples; no multiple of islands or batch
SOURCE = [{'x': k} for k in range(SIZE)]
PERIOD = 8
COMING_BACK = (
  plan.Fault(0.0, plan.JOIN_LATE, 3, lasts=50.0),
  plan.Fault(20.0, plan.CRASH_ISLAND, 0, lasts=5.0, how='checkpoint'),
  plan.Fault(30.0, plan.LEAVE, 1, lasts=20.0),
  plan.Fault(60.0, plan.CRASH_ISLAND, 0, lasts=5.0, how='empty'),
  plan.Fault(70.0, plan.CRASH_ISLAND, 2, lasts=30.0, how='empty'),
  plan.Fault(120.0, plan.CRASH_SYNCER, -1, lasts=5.0),
)
FOR_GOOD = (
  plan.Fault(80.0, plan.LEAVE, 1, lasts=5000.0),
  plan.Fault(90.0, plan.CRASH_ISLAND, 3, how='never'),
)


class Reader(Observer):
  """Reads what each step of each island reads, as a trainer does."""

  def __init__(self):
    self._batches = {}
    self._pending = collections.defaultdict(dict)  # who -> step -> samples
    self.trained = collections.Counter()  # of (epoch, sample)
    self.merged = collections.Counter()
    self.last_merge = {}  # of each incarnation: when

  def on_react(self, world, who, life, old, event, new, actions):
    del life
    if who != 'syncer':
      self._on_island((new.island, new.incarnation), old, new, actions)
    for action in actions:
      if isinstance(action, a.WriteTape) and action.key.startswith('merge'):
        for island, incarnation, *_, newest in dict(action.fields)['inputs']:
          self.last_merge[island, incarnation] = world.kernel.now
          pending = self._pending[island, incarnation]
          for step in [x for x in pending if x <= newest]:
            self.merged.update(pending.pop(step))

  def _on_island(self, key, old, new, actions):
    if new.boundary > old.boundary:
      read = self._pending[key][new.boundary] = self._read(self._batches[key])
      self.trained.update(read)
    for action in actions:
      if isinstance(action, a.Begin):
        lease = samples.Lease(*action.start.samples)
        self._batches[key] = samples.Batches(
          SOURCE, TimingIsland.batch, lease, seed=0
        )
      elif isinstance(action, a.StepPlan) and action.samples:
        self._batches[key].lane = action.samples.lane
        self._batches[key].position = action.samples.begin
      elif isinstance(action, a.Note) and action.kind == 'reverted':
        self._pending[key].clear()

  def _read(self, batches):
    """(epoch, sample) of the next batch."""
    first = batches.position * batches.lanes + batches.lane
    return [
      ((first + k * batches.lanes) // SIZE, int(x))
      for k, x in enumerate(next(batches)['x'])
    ]


class EpochTest(parameterized.TestCase):
  def read(self, faults, *, borrows=True, islands=4, has_task=True, **changes):
    settings = settings_lib.Settings(
      islands=islands, sizes=(3,) * 4, fingerprint='f', config_hash='c',
      period=PERIOD, overlap=2, steps=400, **changes,
      limits=settings_lib.Limits(abandon_s=20.0, start_timeout_s=5.0),
    )  # fmt: skip
    reader = Reader()
    scenario = Scenario(
      1,
      settings,
      network=NetworkSettings(latency_s=0.1),
      faults=faults,
      borrows=borrows,
      has_task=has_task,
    )
    self.assertIsNone(swarm.run(scenario, observers=(reader,)).failure)
    self.assertEqual(max(reader.merged.values()), 1)
    return reader

  def missing(self, reader):
    """Samples of the first epoch that are in no merge."""
    return [x for x in range(SIZE) if not reader.merged[0, x]]

  @parameterized.parameters(False, True)
  def test_islands_come_and_go(self, borrows):
    reader = self.read(COMING_BACK, borrows=borrows)
    self.assertEmpty(self.missing(reader))
    self.assertGreaterEqual(len(reader.last_merge), 8)
    # What a dead island had read and not given was read again.
    self.assertGreater(max(reader.trained.values()), 1)

  @parameterized.parameters(*settings_lib.MODES)
  def test_two_go_for_good_and_two_never_come(self, mode):
    reader = self.read(COMING_BACK + FOR_GOOD, islands_max=6, mode=mode)
    self.assertEmpty(self.missing(reader))

  def test_who_cannot_turn_leaves_their_samples_unread(self):
    reader = self.read(COMING_BACK + FOR_GOOD, borrows=False, islands_max=6)
    self.assertGreater(len(self.missing(reader)), SIZE // 3)

  @parameterized.parameters(*settings_lib.MODES)
  def test_one_that_was_given_up_comes_back(self, mode):
    cut = plan.Fault(20.0, plan.PARTITION, 1, lasts=90.0)
    reader = self.read((cut,), mode=mode)
    self.assertEmpty(self.missing(reader))
    self.assertGreater(max(reader.trained.values()), 1)
    self.assertGreater(reader.last_merge[1, 1], 200.0)

  def test_nobody_is_given_up_while_all_are_cut_off(self):
    cuts = [plan.Fault(20.0, plan.PARTITION, k, 90.0 + k) for k in range(4)]
    self.assertEqual(max(self.read(tuple(cuts)).trained.values()), 1)

  def test_one_dies_with_the_syncer_before_there_are_parameters(self):
    both = plan.Fault(0.385, plan.CRASH_BOTH, 1, lasts=1.0, how='never')
    self.assertEmpty(self.missing(self.read((both,), has_task=False)))

  def test_two_islands_keep_sixteen_lanes_level(self):
    """They read 1.6 epochs, and so must not be far into the second early."""
    self.assertEmpty(self.missing(self.read((), islands=2, islands_max=16)))


if __name__ == '__main__':
  absltest.main()
