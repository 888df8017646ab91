"""The start and a syncer restart send `connect` loops only what they lack."""

from concurrent import futures
import socket
import subprocess
import sys
import time

import numpy as np
import pytest

import diloco_jax
from diloco_jax.island.exchange.owner import Exchange

ISLANDS = 6
START = {f'w{k}': np.full(4096, k, np.float32) for k in range(12)}
MODEL_BYTES = 12 * 4096 * 4


def wait_until(condition):
  deadline = time.monotonic() + 180
  while not condition():
    assert time.monotonic() < deadline
    time.sleep(0.1)


@pytest.mark.slow
def test_a_restart_moves_about_one_model(tmp_path, monkeypatch):
  whole = []  # The bytes of each float32 payload, in either direction.
  stage, anchor = Exchange.stage, Exchange.anchor

  def counted(payload):
    if payload.kind == 'f32':
      whole.append(payload.nbytes)
    return payload

  monkeypatch.setattr(
    Exchange, 'stage', lambda *x: stage(*x[:-1], counted(x[-1]))
  )
  monkeypatch.setattr(Exchange, 'anchor', lambda *x: counted(anchor(*x)))
  with socket.create_server(('127.0.0.1', 0)) as probe:
    port = probe.getsockname()[1]
  workdir = tmp_path / 'run'
  settings = {
    'islands': ISLANDS, 'steps': 100_000, 'sync.fragments': 12, 'sync.period': 12,
    'sync.upload': 'int4', 'sync.download': 'int4', 'launch.port': port,
    'metrics.status_port': -1,
  }  # fmt: skip
  command = [sys.executable, '-m', 'diloco_jax', 'syncer', '--config=connect']
  command += [
    f'--workdir={workdir}',
    *(f'--config.{k}={x}' for k, x in settings.items()),
  ]
  islands = []
  is_over = False

  def train():
    token = (workdir / 'token').read_text().strip()
    island = diloco_jax.connect(
      f'127.0.0.1:{port}', START, token=token, timeout_s=120
    )
    islands.append(island)
    while not is_over:
      island.step({k: x + 0.01 for k, x in island.params.items()}, tokens=1)
      time.sleep(0.5)
    island.leave('closed')

  def all_hold(version):
    for loop in loops:
      if loop.done():
        loop.result()  # Otherwise, a timeout would hide the island's error.
    anchors = [x.anchor for island in islands for x in island._loop.state.held]
    return len(islands) == ISLANDS and min(anchors) >= version

  syncer = subprocess.Popen(command)
  with futures.ThreadPoolExecutor(ISLANDS) as pool:
    try:
      wait_until((workdir / 'syncer.address').exists)
      loops = [pool.submit(train) for _ in range(ISLANDS)]
      wait_until(lambda: all_hold((1, 1)))
      assert not whole
      syncer.kill()
      syncer.wait()
      syncer = subprocess.Popen(command)
      wait_until(lambda: all_hold((2, 2)))
    finally:
      is_over = True
      syncer.kill()
      syncer.wait()
  for loop in loops:
    loop.result()
  print(f'the restart moved {sum(whole) / MODEL_BYTES:.2f} models')
  assert 0 < sum(whole) <= 1.5 * MODEL_BYTES
