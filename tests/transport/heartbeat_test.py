"""A slow connection stays open, and a silent one is closed."""

import contextlib
import math
import time

import pytest

from diloco_jax.chaos import proxy
from diloco_jax.transport import base
from diloco_jax.transport import frames
from diloco_jax.transport import progress
from diloco_jax.transport.outbox import Outbox
from tests.transport import ends

OPTIONS = base.TransportOptions(keepalive_s=1.5, chunk_bytes=1 << 16)


@contextlib.contextmanager
def connected(link):
  with contextlib.ExitStack() as stack:
    server = ends.Grpc(OPTIONS).server
    stack.callback(server.close)
    proxies = proxy.Proxies()
    stack.callback(proxies.close)
    client = ends.connect(
      proxies.open(link, lambda: server.address), options=OPTIONS
    )
    stack.callback(client.close)
    ends.one(client, base.PeerUp)
    yield server, client


@pytest.mark.slow
def test_a_buffering_relay_does_not_end_a_download():
  link = proxy.Link()
  link.bytes_per_s = 250e3
  link.slow_until = math.inf
  with connected(link) as (server, client):
    peer = ends.one(server, base.PeerUp).peer
    server.send(peer, ends.broadcast(), ends.payload(2 << 20))
    (item,) = client.receive(ends.TIMEOUT_S)
    assert isinstance(item, base.Delivery)
    link.cut_until = math.inf
    assert 'no heartbeat' in ends.one(client, base.PeerDown).reason
    assert 'no heartbeat' in ends.one(server, base.PeerDown).reason
    link.cut_until = 0.0


@pytest.mark.slow
def test_a_buffered_broadcast_is_undelivered_until_it_is_acknowledged():
  link = proxy.Link()
  link.bytes_per_s = 250e3
  link.slow_until = math.inf
  message = ends.broadcast()
  with connected(link) as (server, client):
    peer = ends.one(server, base.PeerUp).peer
    server.send(peer, message, ends.payload(1 << 19))
    *_, event = progress.Poller(server).events(0.0)
    assert event.broadcasts == ((peer, message),)
    deadline = time.monotonic() + ends.TIMEOUT_S
    while server.undelivered():
      assert time.monotonic() < deadline
      time.sleep(0.02)
    assert link.bytes_passed >= 1 << 19
    ends.one(client, base.Delivery)


@pytest.mark.parametrize('before', [0, (1 << 32) - 3])
def test_acknowledgments_count_bytes_modulo_32_bits(before):
  outbox = Outbox(queue_max=2, bytes_max=100)
  outbox.beat(3600.0, bytes)
  outbox.bytes_out = before
  for key in 'abc':  # The third one is refused.
    outbox.put(iter([b'12345']), 5, 0, key)
  outbox.end()
  assert len(list(outbox)) == 2
  for received, left in (2, 'ab'), (5, 'b'), (2, 'b'), (9, 'b'), (10, ''):
    heartbeat = frames.heartbeat_frame(before + received)
    outbox.acknowledge(frames.acknowledged(heartbeat))
    assert ''.join(filter(outbox.is_undelivered, 'abc')) == left


def test_a_peer_that_never_acknowledges_takes_bounded_memory():
  outbox = Outbox(queue_max=2, bytes_max=100)
  outbox.beat(3600.0, bytes)
  for key in 'abcde':
    assert outbox.put(iter([b'12345']), 5, 0, key)
    next(outbox)
  outbox.end()
  assert not list(outbox)
  assert ''.join(filter(outbox.is_undelivered, 'abcde')) == 'de'


@pytest.mark.slow
def test_a_blocked_upload_does_not_delay_the_next_connection():
  link = proxy.Link()
  with contextlib.ExitStack() as stack:
    server = stack.enter_context(contextlib.closing(ends.Grpc(OPTIONS).server))
    proxies = stack.enter_context(contextlib.closing(proxy.Proxies()))
    addresses = [proxies.open(link, lambda: server.address)]
    client = ends.connect(lambda: addresses[-1], options=OPTIONS)
    stack.callback(client.close)
    ends.one(client, base.PeerUp)
    link.cut_until = math.inf
    addresses.append(server.address)
    client.send(base.SYNCER, ends.contribution(), ends.payload(64 << 20))
    assert 'no heartbeat' in ends.one(client, base.PeerDown).reason
    ends.one(client, base.PeerUp)
    link.cut_until = 0.0
