"""The syncer's driver reports transfers over a throttled gRPC link."""

import itertools
import math
import pathlib
import time
import types

from absl.testing import absltest
from absl.testing import parameterized
import pytest

from diloco_jax.chaos import proxy
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import serialization
from diloco_jax.runs.corpus import data_check
from diloco_jax.syncer.driver import SyncerDriver
from diloco_jax.transport import base
from diloco_jax.transport import progress
from tests.transport import ends
from tests.transport import grpc_case

SIZE = 64 << 20  # More than the buffers on the way hold.


class ProgressTest(grpc_case.GrpcCase):
  @parameterized.parameters('up', 'down')
  @pytest.mark.integration
  def test_a_transfer_is_reported_only_while_it_moves(self, way):
    server, link, proxies = self.serve(), proxy.Link(), proxy.Proxies()
    self.addCleanup(proxies.close)
    address = proxies.open(link, lambda: server.address)
    client = self.connect(address, chunk_bytes=1 << 16)
    ends.one(client, base.PeerUp)
    peer = ends.one(server, base.PeerUp).peer
    ticks = itertools.count(step=progress.EVERY_S)
    driver = SyncerDriver(
      store=None,
      endpoint=data_check.AnsweringEndpoint(server, pathlib.Path()),
      journal=None,
      clock=types.SimpleNamespace(now=lambda: next(ticks)),
      export=None,
      on_failure=None,
    )
    self.addCleanup(driver.close)

    def poll_until(kind):
      deadline = time.monotonic() + ends.TIMEOUT_S
      while time.monotonic() < deadline:
        for event in driver.poll(0.01):
          if isinstance(event, kind):
            return event
      raise AssertionError(f'No {kind.__name__} came.')

    link.bytes_per_s, link.slow_until = 1e6, math.inf
    message = ends.contribution() if way == 'up' else ends.broadcast()
    if way == 'up':
      client.send(base.SYNCER, message, ends.payload(SIZE))
    else:
      server.send(peer, message, ends.payload(SIZE))
    event = poll_until(a.Transferring)
    self.assertEqual((event.peer, event.message), (peer, message))
    plain = serialization.to_plain(event)
    self.assertEqual(serialization.event_from_plain(plain), event)

    link.slow_until = 0.0
    if way == 'up':
      poll_until(a.Received)
    else:
      ends.one(client, base.Delivery)
    driver.poll(0.0)
    for event in driver.poll(0.0):  # The next heartbeat ends this report.
      self.assertEqual(way, 'down')
      self.assertEqual(event, a.Undelivered(event.now, ((peer, message),)))
      plain = serialization.to_plain(event)
      self.assertEqual(serialization.event_from_plain(plain), event)
    deadline = time.monotonic() + ends.TIMEOUT_S
    while server.undelivered() and time.monotonic() < deadline:
      time.sleep(0.02)
    self.assertEmpty(driver.poll(0.0))

  def test_a_stalled_transfer_is_not_reported(self):
    meter = progress.Meter()
    frames = meter.sending(ends.broadcast(), iter([b'a', b'b']))
    self.assertEmpty(meter.take())  # It is only queued.
    next(frames)
    self.assertEqual(meter.take(), [ends.broadcast()])
    self.assertEmpty(meter.take())

  def test_reports_are_rate_limited(self):
    endpoint = types.SimpleNamespace(moving=lambda: [('c1', ends.broadcast())])
    poller = progress.Poller(endpoint)
    counts = [len(poller.events(x * progress.EVERY_S)) for x in (0, 0.5, 1)]
    self.assertEqual(counts, [1, 0, 1])


if __name__ == '__main__':
  absltest.main()
