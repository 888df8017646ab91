"""Compares the transport with eight TCP streams on a long, lossy link.

  sudo python experiments/benchmarks/lossy_link/run.py

It needs iproute2 and iperf3, uses two network namespaces of its own, and writes
results.csv. Each rate is one measurement of 12 seconds.
"""

import collections
import contextlib
import fcntl
import json
import os
import pathlib
import random
import select
import struct
import subprocess
import sys
import tempfile
import threading
import time

import numpy as np

from diloco_jax import config
from diloco_jax.config import serialization
from diloco_jax.protocol import messages as m
from diloco_jax.sites import advertising
from diloco_jax.transport import base
from diloco_jax.transport import grpc

BITS_PER_S, DELAY_S, QUEUE_S = 100e6, 0.05, 0.1
WARM_UP_S, MEASURED_S = 4, 12
HOST = '10.78.0.1'
_TUNSETIFF, _TUN_WITHOUT_HEADER = 0x400454CA, 0x1001


class Link(contextlib.ExitStack):
  """Two namespaces, and a thread that delays and drops their packets."""

  loss = 0.0

  def build(self) -> None:
    self._names = [f'lossy{os.getpid()}{x}' for x in 'ab']
    ends = [os.open('/dev/net/tun', os.O_RDWR) for _ in self._names]
    for k, name in enumerate(self._names):
      request = struct.pack('16sH22x', name.encode(), _TUN_WITHOUT_HEADER)
      fcntl.ioctl(ends[k], _TUNSETIFF, request)
      self.callback(subprocess.run, ['ip', 'netns', 'del', name])
      for words in (
        f'netns add {name}',
        f'link set {name} netns {name}',
        f'-n {name} address add 10.78.0.{k + 1}/32 dev {name}',
        f'-n {name} link set {name} up txqueuelen 10000',
        f'-n {name} route add 10.78.0.0/24 dev {name} congctl cubic',
      ):
        subprocess.run(['ip', *words.split()], check=True)
      stock = 'tcp_rmem=4096 131072 6291456', 'tcp_wmem=4096 16384 4194304'
      self.start(k, 'sysctl', '-w', *(f'net.ipv4.{x}' for x in stock)).wait()
    threading.Thread(target=self._relay, args=(ends,), daemon=True).start()

  def _relay(self, ends: list[int]) -> None:
    rng, free_at = random.Random(0), [0.0, 0.0]
    queues = [collections.deque[tuple[float, bytes]]() for _ in ends]
    with contextlib.suppress(OSError):  # The namespaces have been deleted.
      while True:
        ready, now = select.select(ends, (), (), 0.001)[0], time.monotonic()
        for k, queue in enumerate(queues):
          if ends[k] in ready:
            packet = os.read(ends[k], 2048)
            if rng.random() >= self.loss and free_at[k] - now < QUEUE_S:
              free_at[k] = max(now, free_at[k]) + 8 * len(packet) / BITS_PER_S
              queue.append((free_at[k] + DELAY_S, packet))
          while queue and queue[0][0] <= now:
            os.write(ends[1 - k], queue.popleft()[1])

  def start(self, side: int, *words: str) -> subprocess.Popen[bytes]:
    inside = ['ip', 'netns', 'exec', self._names[side], *words]
    child = subprocess.Popen(inside, stdout=subprocess.PIPE)
    self.callback(child.kill)
    return child


def transfer(role: str, sender: str, folder: str) -> None:
  """Sends fragments of 4 MiB until it is killed, or prints the received rate."""
  options = serialization.load(pathlib.Path(folder)).launch.transport
  endpoint: base.Endpoint
  if role == 'syncer':
    endpoint = grpc.serve(f'{HOST}:8476', 'token', options)
  else:
    options = base.TransportOptions(tls_ca=options.tls_cert)
    endpoint = grpc.connect(
      f'{HOST}:8476', 'token', options, rng=random.Random()
    )
  peer, began = endpoint.receive(60)[0].peer, time.monotonic()
  if role == sender:
    payload = base.Payload('f32', (np.ones(4 << 20, np.uint8),))
    for k in range(100):
      endpoint.send(peer, m.Donation(0, 1, k, 1, k, ''), payload)
    time.sleep(3600)
  counts = []
  for until_s in (WARM_UP_S, WARM_UP_S + MEASURED_S):
    while time.monotonic() < began + until_s:
      endpoint.receive(0.02)
    counts.append(endpoint.traffic().bulk_in)
  print(8e-6 * (counts[1] - counts[0]) / MEASURED_S, flush=True)
  os._exit(0)


def transport_mbps(link: Link, sender: str, folder: str) -> float:
  ends = {
    role: link.start(k, sys.executable, __file__, role, sender, folder)
    for k, role in enumerate(('syncer', 'island'))
  }
  sending = ends.pop(sender)
  rate = float(ends.popitem()[1].communicate()[0])
  sending.kill()
  sending.wait()
  return rate


def iperf_mbps(link: Link) -> float:
  link.start(0, 'iperf3', '-s', '-1', '-B', HOST)
  time.sleep(1)
  words = f'iperf3 -J -c {HOST} -P 8 -O {WARM_UP_S} -t {MEASURED_S}'.split()
  result = json.loads(link.start(1, *words).communicate()[0])['end']
  assert result['sender_tcp_congestion'] == 'cubic', result
  return float(result['sum_received']['bits_per_second']) / 1e6


def main() -> None:
  lines = ['packet_loss,upload_mbps,download_mbps,iperf3_mbps']
  with tempfile.TemporaryDirectory() as name, Link() as link:
    run, folder = config.resolve(config.default_config()), pathlib.Path(name)
    serialization.save(run, folder)
    advertising.encrypted(run, folder, f'{HOST}:8476')
    link.build()
    for loss in (0.0, 0.001, 0.01):
      link.loss = loss
      rates = [transport_mbps(link, x, name) for x in ('island', 'syncer')]
      cells = ','.join(f'{x:.0f}' for x in (*rates, iperf_mbps(link)))
      lines.append(f'{loss},{cells}')
      print(lines[-1], flush=True)
  path = pathlib.Path(__file__).with_name('results.csv')
  path.write_text('\n'.join(lines) + '\n', 'utf-8')


if __name__ == '__main__':
  if sys.argv[1:]:
    transfer(*sys.argv[1:])
  else:
    main()
