"""An island of a run with several shards: many machines, one island."""

import dataclasses

from absl.testing import absltest

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import shard_router
from diloco_jax.protocol.island import state as island_state
from diloco_jax.protocol.settings import LOCK_STEP
from diloco_jax.protocol.settings import Settings

SETTINGS = Settings(
  islands=1,
  sizes=(10, 11, 12, 13),
  fingerprint='f',
  config_hash='c',
  period=8,
  overlap=1,
  steps=100,
  shards=2,
)
PEERS = ('syncer', 'syncer:1')


class Island:
  """Feeds a machine and keeps what it says."""

  def __init__(self, settings=SETTINGS):
    self.state = shard_router.split(island_state.initial(settings, nonce='n'))
    self.said = []

  def feed(self, event):
    old = self.state
    self.state, actions = shard_router.react(old, event)
    shard_router.check(old, self.state)
    self.said.extend(actions)
    return actions

  def hear(self, shard, message):
    return self.feed(a.Received(1.0, PEERS[shard], message))

  def sent(self, kind):
    """(peer, message) of a kind, since the last call."""
    found = [
      (x.peer, x.message)
      for x in self.said
      if isinstance(x, a.Send) and isinstance(x.message, kind)
    ]
    self.said = []
    return found

  def join(self):
    """Up to the start of the first shard; the second is still to come."""
    self.feed(a.PeerFound(0.0, 'syncer'))
    for shard in range(2):
      self.hear(shard, welcome())
    for shard in range(2):
      for p in range(2):
        self.hear(shard, broadcast(p))
    for p in range(4):
      self.feed(staged(p))
    self.hear(0, start())


def welcome():
  return m.Welcome(
    island=3, incarnation=5, syncer_incarnation=1, entry=m.FRESH,
    versions=(m.Version(1, 0),) * 2, lease_s=15.0, report_every_s=1.0,
  )  # fmt: skip


def broadcast(fragment):
  return m.Broadcast(
    island=3, incarnation=5, syncer_incarnation=1, fragment=fragment,
    version=m.Version(1, 0), round=None, slot=-1, digest='d', named=None,
    global_step=0,
  )  # fmt: skip


def staged(fragment):
  return a.Staged(
    now=1.0, fragment=fragment, version=m.Version(1, 0), base=None,
    capture=None, mode='overwrite', ok=True,
  )  # fmt: skip


def start():
  return m.Start(
    island=3, incarnation=5, global_step=0, rewarm_steps=0,
    next_slot=0, stop_step=-1, samples=m.SampleRange(3, 4, 0, -1),
  )  # fmt: skip


def pull(fragment, drain=False):
  return m.Pull(
    island=3, incarnation=5, round=m.RoundId(1, 7), fragment=fragment,
    drain=drain,
  )  # fmt: skip


class ShardsTest(absltest.TestCase):
  def test_every_fragment_has_one_shard(self):
    parts = [shard_router.part(SETTINGS, x) for x in range(2)]
    self.assertEqual([x.sizes for x in parts], [(10, 12), (11, 13)])
    self.assertEqual([x.stride for x in parts], [4, 4])
    # Their rounds are as far apart as those of one syncer.
    self.assertEqual([x.first_stride for x in parts], [2, 4])
    self.assertLen({x.fingerprint for x in parts}, 2)

  def test_one_syncer_has_the_machine_as_it_is(self):
    settings = Settings(
      islands=1, sizes=(1,), fingerprint='f', config_hash='c', period=1,
      overlap=0, steps=1,
    )  # fmt: skip
    state = island_state.initial(settings, nonce='n')
    self.assertIs(shard_router.split(state), state)

  def test_the_coordinator_names_it_for_all(self):
    island = Island()
    island.feed(a.PeerFound(0.0, 'syncer:1'))
    self.assertEmpty(island.sent(m.Hello))
    island.feed(a.PeerFound(0.0, 'syncer'))
    ((peer, _),) = island.sent(m.Hello)
    self.assertEqual(peer, 'syncer')
    island.hear(0, welcome())
    ((peer, hello),) = island.sent(m.Hello)
    self.assertEqual(
      (peer, hello.island, hello.given, hello.fingerprint),
      ('syncer:1', 3, 5, '1:f'),
    )

  def test_it_begins_when_every_shard_lets_it(self):
    island = Island()
    island.join()
    self.assertNotIn(a.Begin(start()), island.said)
    island.hear(1, start())
    self.assertIn(a.Begin(start()), island.said)

  def test_one_plan_in_the_fragments_of_the_run(self):
    island = Island()
    island.join()
    island.hear(1, start())
    island.hear(0, pull(1))
    island.hear(1, pull(0))
    actions = island.feed(a.Boundary(2.0, 1, 64))
    (plan,) = [x for x in actions if isinstance(x, a.StepPlan)]
    self.assertEqual([x.fragment for x in plan.capture], [2, 1])
    self.assertLen({x.capture for x in plan.capture}, 2)
    order = plan.capture[1]
    island.said = []
    island.feed(a.Encoded(2.0, order.fragment, order.capture, 9, 0.1))
    ((peer, given),) = island.sent(m.Contribution)
    self.assertEqual((peer, given.fragment), ('syncer:1', 0))

  def test_a_lost_shard_stops_nothing_else(self):
    island = Island()
    island.join()
    island.hear(1, start())
    island.feed(a.PeerLost(2.0, 'syncer:1', 'killed'))
    island.hear(0, pull(0))
    actions = island.feed(a.Boundary(2.0, 1, 64))
    (plan,) = [x for x in actions if isinstance(x, a.StepPlan)]
    self.assertFalse(plan.wait)
    self.assertEqual([x.fragment for x in plan.capture], [0])

  def test_in_lock_step_waiting_for_one_shard_keeps_the_lease_of_the_other(
    self,
  ):
    island = Island(dataclasses.replace(SETTINGS, mode=LOCK_STEP, overlap=0))
    island.join()
    island.hear(1, start())
    for step in (1, 2):  # the first slot is the coordinator's
      (plan,) = [
        x
        for x in island.feed(a.Boundary(2.0, step, 64 * step))
        if isinstance(x, a.StepPlan)
      ]
    self.assertTrue(plan.wait)
    island.said = []
    island.feed(a.TimerFired(9.0, '1:report'))
    ((peer, report),) = island.sent(m.Report)
    self.assertEqual((peer, report.state), ('syncer:1', m.WAITING))

  def test_when_the_coordinator_ends_the_others_hear_of_it(self):
    island = Island()
    island.join()
    island.hear(1, start())
    finish = a.StepsFinished(2.0, 1, 64, 0.5)
    island.feed(a.Boundary(2.0, 1, 64))
    island.feed(finish)
    self.assertEmpty(island.sent(m.Ending))
    island.hear(0, pull(0, drain=True))
    island.feed(finish)
    self.assertEqual(
      island.sent(m.Ending), [('syncer:1', m.Ending(3, 5, 'steps'))]
    )
    finished = m.Finished('steps', 100, (m.Version(1, 0),) * 2)
    island.hear(0, finished)
    (plan,) = [
      x
      for x in island.feed(a.Boundary(3.0, 2, 128))
      if isinstance(x, a.StepPlan)
    ]
    self.assertFalse(plan.stop)
    island.hear(1, finished)
    (plan,) = [
      x
      for x in island.feed(a.Boundary(3.0, 3, 192))
      if isinstance(x, a.StepPlan)
    ]
    self.assertTrue(plan.stop)

  def test_no_step_is_made_from_the_drain_until_every_shard_has_finished(self):
    island = Island(dataclasses.replace(SETTINGS, stop='steps'))
    island.join()
    island.hear(1, start())
    self.assertFalse(island.feed(a.Boundary(1.0, 1, 1))[0].wait)
    island.hear(0, m.Drain(3, 5, 1, True))
    self.assertTrue(island.feed(a.Boundary(1.0, 2, 2))[0].wait)
    island.feed(a.StepsFinished(1.0, 2, 2, 1.0))
    self.assertEqual([x for x, _ in island.sent(m.Ending)], [PEERS[1]])
    finished = m.Finished('steps', 100, (m.Version(1, 0),) * 2)
    island.hear(0, finished)
    self.assertTrue(island.feed(a.Boundary(1.0, 2, 2))[0].wait)
    island.hear(1, finished)
    self.assertTrue(island.feed(a.Boundary(1.0, 2, 2))[0].stop)

  def test_the_others_end_for_the_reason_of_the_coordinator(self):
    """A run that was interrupted goes on when it is taken up, in all shards."""
    island = Island()
    island.join()
    island.hear(1, start())
    island.feed(a.Boundary(2.0, 1, 64))
    island.hear(0, m.Finished('interrupted', 9, (m.Version(1, 0),) * 2))
    island.said = []
    island.feed(a.StepsFinished(2.0, 1, 64, 0.5))
    ((peer, ending),) = island.sent(m.Ending)
    self.assertEqual((peer, ending.reason), ('syncer:1', 'interrupted'))

  def test_a_shard_that_was_stopped_ends_the_run(self):
    """Without it half of the fragments would never be merged again."""
    island = Island()
    island.join()
    island.hear(1, start())
    island.feed(a.Boundary(2.0, 1, 64))
    island.hear(1, m.Finished('terminated', 9, (m.Version(1, 0),) * 2))
    island.said = []
    island.feed(a.StepsFinished(2.0, 1, 64, 0.5))
    self.assertEqual(
      island.sent(m.Ending), [('syncer', m.Ending(3, 5, 'terminated'))]
    )

  def test_a_run_that_was_stopped_is_over_also_with_a_shard_that_is_dead(self):
    """Else the island would train on, and end the run when it is taken up."""
    for dead, says in ((0, 1), (1, 0)):
      with self.subTest(dead=dead):
        island = Island()
        island.join()
        island.hear(1, start())
        island.feed(a.Boundary(2.0, 1, 64))
        island.feed(a.PeerLost(2.0, PEERS[dead], 'killed'))
        stopped = m.Finished('terminated', 9, (m.Version(1, 0),) * 2)
        island.hear(says, stopped)
        (plan,) = [
          x
          for x in island.feed(a.Boundary(3.0, 2, 128))
          if isinstance(x, a.StepPlan)
        ]
        self.assertTrue(plan.stop)

  def test_who_is_joining_when_the_run_ends_stops(self):
    finished = m.Finished('steps', 100, (m.Version(1, 0),) * 2)
    for shard in range(2):
      with self.subTest(shard=shard):
        island = Island()
        island.join()  # the first shard has let it start, the second has not
        island.said = []
        island.hear(shard, finished)
        self.assertIn(a.Stop('finished'), island.said)


if __name__ == '__main__':
  absltest.main()
