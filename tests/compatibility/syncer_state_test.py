"""Code that was written for the syncer's flat state in version 0.6.0 still works."""

import pytest

from diloco_jax.protocol.syncer import state as s
from tests.protocol.syncer import guard_test


@pytest.mark.parametrize(
  ('record', 'count'), [(s.Island, 78), (s.SyncerState, 58)]
)
def test_every_field_can_be_given_read_and_replaced(record, count):
  names = record._released[:count]
  made = record(*range(count))
  assert [getattr(made, x) for x in names] == list(range(count))
  assert made == record(**{x: k for k, x in enumerate(names)})
  for name in names:
    changed = made._replace(**{name: -1})
    assert [x for x in names if getattr(changed, x) == -1] == [name]
  with pytest.raises(AssertionError):
    made._replace(unknown=1)


def test_a_turn_has_its_methods():
  turn = guard_test.turn()
  turn.set(phase=s.OPEN, slots_done=3)
  island = turn.island(0, credits=2, peer='other')
  version = turn.wanted(island, 1)
  turn.broadcast(island, 1)
  (sent,) = turn.actions
  assert (sent.peer, sent.message.version, sent.message.global_step) == (
    'other',
    version,
    6,
  )
  assert turn.is_whole(turn.islands[0], 1)
  assert not turn.is_stale(0, 1, version) and not turn.is_catching_up(island)
  assert turn.stride_of(island) == island.pace.credits == 2
