"""When a process of an island stops waiting for the syncer's tokens."""

from unittest import mock

import pytest

from diloco_jax.runtimes.processes import waiting
from diloco_jax.sites import contact


@pytest.mark.parametrize(
  ('has_leader', 'lost_at', 'gives_up'),
  [(False, None, True), (True, None, False), (True, 1.0, True)],
)
def test_further_hosts_read_tokens_for_the_final_evaluation(
  monkeypatch, has_leader, lost_at, gives_up
):
  ended = mock.Mock(reason=contact.ENDED, has_ended=True, lost_at=lost_at)
  monkeypatch.setattr(contact, 'Contact', lambda *_: ended)
  rule = waiting.Waiting(mock.Mock(), mock.Mock(), 60.0)
  rule.has_leader = has_leader
  assert rule.gives_up_reading() == gives_up
