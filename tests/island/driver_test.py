"""What the driver passes on to an island's state machine."""

from unittest import mock

from diloco_jax.island.driver import IslandDriver
from diloco_jax.protocol import messages as m
from diloco_jax.transport import base as transport

WELCOME = m.Welcome(
  island=0, incarnation=1, syncer_incarnation=1, entry=m.FRESH, versions=(),
  lease_s=15.0, report_every_s=1.0,
)  # fmt: skip


def broadcast(fragment, merges):
  return m.Broadcast(
    island=0, incarnation=1, syncer_incarnation=1, fragment=fragment,
    version=m.Version(1, merges), round=None, slot=-1, digest='', named=None,
    global_step=0,
  )  # fmt: skip


def test_broadcasts_that_overtake_the_welcome_follow_it():
  endpoint, unused = mock.Mock(), mock.Mock()
  driver = IslandDriver(
    fragments=unused, endpoint=endpoint, clock=unused, journal=unused,
    on_plan=unused, on_begin=unused, on_seeds=unused, on_donation=unused,
    on_failure=unused,
  )  # fmt: skip

  def deliver(*messages):
    endpoint.receive.return_value = [
      transport.Delivery('syncer', x, None if x is WELCOME else mock.Mock())
      for x in messages
    ]
    return [
      (x.fragment, x.version[1]) if isinstance(x, m.Broadcast) else x
      for x in (event.message for event in driver.poll(0))
    ]

  try:
    assert deliver(broadcast(0, 0), broadcast(1, 0), broadcast(0, 1)) == []
    assert deliver(WELCOME, broadcast(2, 0)) == [
      WELCOME,
      (0, 1),
      (1, 0),
      (2, 0),
    ]
    assert deliver(broadcast(0, 2), WELCOME) == [(0, 2), WELCOME]
  finally:
    driver.close()
