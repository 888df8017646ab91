"""An island reaches its syncer through an HTTP proxy on loopback."""

import base64
import contextlib
import select
import socket
import socketserver
import threading

import pytest

from diloco_jax.errors import UserError
from diloco_jax.roles import client
from diloco_jax.transport import base
from diloco_jax.transport import grpc
from diloco_jax.transport import grpc_settings

NAME = 'syncer.invalid:8476'  # Only the proxy knows where this is.


class Tunnel(socketserver.StreamRequestHandler):
  def handle(self):
    head = b''.join(iter(self.rfile.readline, b'\r\n')).decode()
    self.server.heads.append(head)
    host, port = self.server.syncer.split(':')
    with (
      socket.create_connection((host, int(port))) as syncer,
      contextlib.suppress(OSError),
    ):
      self.wfile.write(b'HTTP/1.1 200 OK\r\n\r\n')
      other = {syncer: self.connection, self.connection: syncer}
      while True:
        for end in select.select(list(other), [], [])[0]:
          if not (data := end.recv(65536)):
            return
          other[end].sendall(data)


@pytest.fixture
def proxy(monkeypatch):
  for name in 'no_proxy', 'no_grpc_proxy':
    monkeypatch.delenv(name, raising=False)
  syncer = grpc.serve('127.0.0.1:0', 'token', base.TransportOptions())
  with socketserver.ThreadingTCPServer(('127.0.0.1', 0), Tunnel) as server:
    server.syncer, server.heads, server.daemon_threads = (
      syncer.address,
      [],
      True,
    )
    server.url = f'127.0.0.1:{server.server_address[1]}'
    threading.Thread(target=server.serve_forever, args=(0.01,)).start()
    yield server
    server.shutdown()
  syncer.close()


def connects(address, setting):
  options = base.TransportOptions(proxy=setting)
  with contextlib.closing(client.open_endpoint(address, 'token', options)) as x:
    return any(isinstance(y, base.PeerUp) for y in x.receive(60))


def test_the_proxy_resolves_and_reaches_the_syncer(proxy):
  assert connects(NAME, f'http://{proxy.url}')
  assert [x.split()[:2] for x in proxy.heads] == [['CONNECT', NAME]] * 2


def test_the_environment_counts_only_when_asked(proxy, monkeypatch):
  monkeypatch.setenv('https_proxy', f'http://me:hunter2@{proxy.url}')
  assert connects(proxy.syncer, '') and not proxy.heads
  assert connects(NAME, 'env')
  assert base64.b64encode(b'me:hunter2').decode() in proxy.heads[0]


@pytest.mark.parametrize(
  ('setting', 'cause'),
  [
    ('socks5://host:1', 'http://HOST:PORT'),
    ('http://me:hunter2@host:1', 'set this to env'),
    ('env', 'https_proxy is no such URL'),
    ('http://127.0.0.1:1', 'remove .invalid from no_proxy'),
  ],
)
def test_a_proxy_that_would_not_be_used_is_refused(setting, cause, monkeypatch):
  monkeypatch.setenv('https_proxy', 'hunter2')
  monkeypatch.setenv('no_proxy', 'localhost,.invalid')
  with pytest.raises(UserError, match=cause) as caught:
    connects(NAME, setting)
  assert 'hunter2' not in str(caught.value)


@pytest.mark.parametrize(
  ('entry', 'host', 'is_exempt'),
  [
    ('lab.invalid', 'a.lab.invalid', True),
    ('lab.invalid', 'colab.invalid', False),
    ('127.0.0.0/8', '127.1.2.3', True),
    ('7.0.0.1', '127.0.0.1', False),
  ],
)
def test_no_proxy_is_read_as_grpc_reads_it(entry, host, is_exempt):
  assert grpc_settings._exempts(entry, host) == is_exempt
