"""Relays between a syncer and an island, and prints what it could read, as JSON.

Run it in a network namespace of its own, with True for TLS or False for none.
"""

import base64
import contextlib
import fcntl
import json
import pathlib
import socket
import struct
import subprocess
import sys
import threading
import time

import numpy as np

import diloco_jax
from diloco_jax.config.builtin import connect
from diloco_jax.errors import UserError
from diloco_jax.transport import base
from diloco_jax.transport import grpc

SYNCER, RELAY, IMPOSTOR = 7000, 7001, 7002
WEIGHTS = np.float32(np.random.default_rng(0).normal(size=64))


def _copy(source, target, recorded):
  with contextlib.suppress(OSError):
    while data := source.recv(65536):
      recorded.extend(data)
      target.sendall(data)
  with contextlib.suppress(OSError):
    target.shutdown(socket.SHUT_RDWR)


def _relay(server, recorded):
  while True:
    with contextlib.suppress(OSError):
      ends = server.accept()[0], socket.create_connection(('127.0.0.1', SYNCER))
      for pair in ends, ends[::-1]:
        threading.Thread(
          target=_copy, args=(*pair, recorded), daemon=True
        ).start()


def _pose(token, config):
  """Returns the tokens that a server without the run's token has been shown."""
  shown = []

  def authorize(credential):
    shown.append(credential.decode())
    raise ConnectionRefusedError('an impostor')

  options = base.TransportOptions(tls=config.launch.transport.tls)
  server = grpc.serve(f'127.0.0.1:{IMPOSTOR}', 'a guess', options, authorize)
  with contextlib.closing(server), contextlib.suppress(UserError):
    diloco_jax.connect(
      server.address, {'w': WEIGHTS}, token=token, config=config
    )
  return shown


def main(tls):
  loopback_up = struct.pack('16sH14x', b'lo', 0x41)
  fcntl.ioctl(socket.socket(), 0x8914, loopback_up)
  command = [
    sys.executable, '-m', 'diloco_jax', 'syncer', '--config=connect', '--workdir=run',
    '--config.islands=1', '--config.launch.address=0.0.0.0',
    f'--config.launch.port={SYNCER}', *['--config.launch.transport.tls=false'] * (not tls),
  ]  # fmt: skip
  config = connect.get_config()
  config.islands, config.launch.transport.tls = 1, tls
  recorded = bytearray()
  with subprocess.Popen(command, stdout=sys.stderr) as syncer:
    try:
      while (
        not pathlib.Path('run/config.json').exists() and syncer.poll() is None
      ):
        time.sleep(0.1)
      token = pathlib.Path('run/token').read_text()
      server = socket.create_server(('127.0.0.1', RELAY))
      threading.Thread(
        target=_relay, args=(server, recorded), daemon=True
      ).start()
      address = f'127.0.0.1:{RELAY}'
      diloco_jax.connect(
        address, {'w': WEIGHTS}, token=token, config=config
      ).close()
    finally:
      syncer.kill()
  spellings = token.encode(), base64.b64encode(token.encode())[:40]
  found = {
    'token': any(x in recorded for x in spellings),
    'weights': WEIGHTS.tobytes() in recorded,
    'posed': token in _pose(token, config),
  }
  print(json.dumps(found))


if __name__ == '__main__':
  main(sys.argv[1] == 'True')
