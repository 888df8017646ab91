"""Who comes late or again: islands, evaluators, and those without tokens."""

from absl.testing import absltest

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import state as s
from tests.protocol.regression_test import island
from tests.protocol.regression_test import joined
from tests.protocol.regression_test import play
from tests.protocol.regression_test import syncer


class NewcomersTest(absltest.TestCase):
  """Rules 5.7 and 5.10: who comes late, and what for."""

  def test_two_newcomers_with_one_donor_both_get_its_state(self):
    player, _ = island("""
      island sizes=1 period=2
      found
      welcome
      broadcast p0 v0
      staged p0
      begin
      boundary 1
    """)
    for recipient in (1, 2):
      player.receive(
        m.AskDonation(
          island=0, incarnation=1, recipient=recipient, recipient_incarnation=2
        )
      )
    play(player, 'boundary 2')
    player.output = []
    player.feed(a.Donated(player.now, step=2, digest='inner', handle=9))
    given = [x for x in player.output if 'Donation' in x]
    self.assertLen(given, 2)
    self.assertLen([x for x in player.output if x.startswith('release')], 1)

  def test_who_keeps_no_inner_state_waits_for_none(self):
    player, _ = syncer(
      'syncer islands=1 islands_max=2 sizes=1 period=2 donors_max=3\nseeded\n'
      + joined('0.1', 'v0')
      + """
      report 0.1 step=1
      report 0.1 step=4
      give 0.1 r0 p0 capture=1 base=v0 steps=4
      inspected 0.1 r0
      merged r0
      taped r0
    """
    )
    for index, keeps in ((1, True), (1, False)):
      player.receive(
        m.Hello(
          protocol_version=m.PROTOCOL_VERSION, role=m.ISLAND, island=index,
          nonce=f'keeps {keeps}', fingerprint='layout', config_hash='config',
          keeps_inner_state=keeps,
        ),
        'c1',
      )  # fmt: skip
      entry = m.PEER_STATE if keeps else m.PARAMETERS_ONLY
      self.assertEqual(player.state.islands[index].entry, entry)

  def test_an_evaluator_finds_the_next_syncer(self):
    for when in ('', 'restored\nrecovered'):
      player, _ = syncer(
        'syncer islands=1 sizes=1 period=2\nseeded\n'
        + joined('0.1', 'v0')
        + 'restart\ndurable\nanchors 0.1 v0 step=0\nvalue 0.1 p0 v0\n'
        + 'taken p0 v0\n'
        + when
      )
      out = play(player, 'hello -1 nonce=e role=evaluator versions=v0 peer=c9')
      if not when:
        self.assertEmpty(out)
        out = play(player, 'restored\nrecovered')
      self.assertLen([x for x in out if x.startswith('c9 <- Welcome')], 1, when)
      # It has trained on nothing that could come twice.
      self.assertFalse(player.state.islands[-1].admission.from_anchors)

  def test_a_long_step_outlasts_a_restart_of_the_syncer(self):
    player, _ = syncer(
      'syncer islands=1 sizes=1 period=2 lease_s=15\nseeded\n'
      + joined('0.1', 'v0')
      + """
      report 0.1 step=1
      restart
      durable
      anchors 0.1 v0 step=1 step_s=60
      value 0.1 p0 v0
      taken p0 v0
      restored
      recovered
      at 100
      tick
    """
    )
    self.assertEqual(player.state.islands[0].status, s.LIVE)

  def test_the_books_say_who_was_away_at_the_end(self):
    player, _ = syncer(
      'syncer islands=2 sizes=1 period=2 lease_s=15\nseeded\n'
      + joined('0.1', 'v0')
      + joined('1.1', 'v0')
      + """
      at 14
      report 0.1 step=1
      at 20
      tick
      stop
      exported
      end_taped
      leave 0.1
      at 99
      tick
    """
    )
    alive = [x['alive'] for x in player.tape if x['kind'] == 'island_total']
    self.assertEqual(alive, [True, False])


class NoTokensTest(absltest.TestCase):
  """Rule 4: weights are never a division by nothing."""

  def test_a_step_without_tokens_is_merged(self):
    player, _ = syncer(
      'syncer islands=1 sizes=1 period=2 mode=each staleness_power=0.5\n'
      'seeded\n' + joined('0.1', 'v0')
    )
    out = play(
      player,
      """
      report 0.1 step=2 captured=0
      give 0.1 r0 p0 capture=1 base=v0 steps=2 tokens=0
      inspected 0.1 r0
    """,
    )
    self.assertLen([x for x in out if x.startswith('merge r0')], 1)


if __name__ == '__main__':
  absltest.main()
