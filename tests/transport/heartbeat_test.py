"""A slow connection stays open, and a silent one is closed."""

import contextlib
import math

import pytest

from diloco_jax.chaos import proxy
from diloco_jax.transport import base
from diloco_jax.transport import grpc_settings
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
def test_a_syncer_without_heartbeats_is_pinged(monkeypatch):
  monkeypatch.setattr(grpc_settings, 'keepalive_metadata', lambda _: ('a', 'b'))
  link = proxy.Link()
  with connected(link) as (_, client):
    link.cut_until = math.inf
    assert 'UNAVAILABLE' in ends.one(client, base.PeerDown).reason
    link.cut_until = 0.0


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
