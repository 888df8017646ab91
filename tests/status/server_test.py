"""The status server: who may ask what, and what hostile clients get."""

import contextlib
import http.client
import json
import pathlib
import socket
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import pytest

from diloco_jax.status import dashboard
from diloco_jax.status import server as server_lib
from tests.status import hostile
from tests.telemetry import synthetic_run as synthetic

TOKEN = 'a-token'
LOOPBACK = '127.0.0.1'


class ServerTestCase(parameterized.TestCase):
  def setUp(self):
    super().setUp()
    self.workdir = pathlib.Path(self.create_tempdir().full_path) / 'run'
    synthetic.write_run(self.workdir)
    (self.workdir / 'token').write_text(TOKEN)

  def serve(self, token=''):
    server = server_lib.StatusServer(
      dashboard.Board(self.workdir), host=LOOPBACK, token=token
    )
    self.addCleanup(server.close)
    self.port = int(server.url.rsplit(':', 1)[1].strip('/'))
    return server

  def ask(self, path, method='GET', **headers):
    """(status, headers, body) of a request that is well made."""
    connection = http.client.HTTPConnection(LOOPBACK, self.port, timeout=30)
    try:
      connection.request(method, path, headers=headers)
      answer = connection.getresponse()
      return answer.status, dict(answer.getheaders()), answer.read()
    finally:
      connection.close()

  def send(self, *pieces, wait=True):
    """What comes back for raw bytes; b'' where the connection is closed."""
    with socket.create_connection((LOOPBACK, self.port), timeout=30) as client:
      try:
        for piece in pieces:
          client.sendall(piece)
        return client.recv(1 << 16) if wait else b''
      except ConnectionError:
        return b''


class ServerTest(ServerTestCase):
  def test_page_data_and_metrics(self):
    self.serve()
    status, headers, body = self.ask('/')
    self.assertEqual((status, headers['Content-Type'][:9]), (200, 'text/html'))
    self.assertIn("default-src 'none'", headers['Content-Security-Policy'])
    for forbidden in (b'http:', b'https:', b'src=', b'@import', b'url('):
      self.assertNotIn(
        forbidden, body.replace(b'http://www.w3.org/2000/svg', b'')
      )
    told = json.loads(self.ask('/status.json')[2])
    self.assertEqual(told['figures']['merges'], 6)
    _, headers, body = self.ask('/metrics')
    self.assertIn('version=0.0.4', headers['Content-Type'])
    self.assertIn(b'diloco_merges_total 6.0\n', body)
    status, headers, body = self.ask('/status.json', 'HEAD')
    self.assertEqual((status, body), (200, b''))
    self.assertGreater(int(headers['Content-Length']), 100)

  @parameterized.parameters('POST', 'PUT', 'DELETE', 'OPTIONS', 'TRACE', 'X')
  def test_other_methods_are_refused(self, method):
    self.serve()
    status, headers, _ = self.ask('/', method)
    self.assertEqual((status, headers['Allow']), (405, 'GET, HEAD'))

  @parameterized.parameters(
    '/token', '/../token', '/%2e%2e/token', '//token', '/status.json/../token',
    '/config.json', '/status.json%00', '/tape/syncer.jsonl',
  )  # fmt: skip
  def test_no_path_leads_to_a_file(self, path):
    self.serve()
    status, _, body = self.ask(path)
    self.assertEqual(status, 404)
    self.assertNotIn(TOKEN.encode(), body)

  def test_others_need_the_token(self):
    self.serve(TOKEN)
    for path in ('/', '/status.json', '/metrics', '/?token=', '/?token=%C3%A9'):
      self.assertEqual(self.ask(path)[0], 403, path)
    self.assertEqual(self.ask('/', Authorization='Bearer wrong')[0], 403)
    self.assertEqual(self.ask(f'/?token={TOKEN}')[0], 200)
    self.assertEqual(self.ask('/', Authorization=f'Bearer {TOKEN}')[0], 200)

  def test_a_name_that_leads_here_from_elsewhere_is_refused(self):
    self.serve()
    self.assertEqual(self.ask('/status.json', Host='evil.example')[0], 403)
    self.assertEqual(self.ask('/status.json', Host='localhost:1')[0], 200)
    self.assertEqual(self.ask('/status.json', Host='[::1]:1')[0], 200)

  def test_a_head_that_is_too_long(self):
    self.serve()
    answer = self.send(b'GET /' + b'a' * server_lib.HEAD_BYTES_MAX)
    self.assertStartsWith(answer, b'HTTP/1.0 431')

  @pytest.mark.integration
  def test_slow_senders_are_cut_off_and_few(self):
    """A byte now and then buys no more time, and the run's page is back."""
    self.enter_context(mock.patch.object(server_lib, 'DEADLINE_S', 0.3))
    self.serve()
    clients = [
      socket.create_connection((LOOPBACK, self.port), timeout=30)
      for _ in range(2 * server_lib.CONNECTIONS_MAX)
    ]
    for client in clients:
      self.addCleanup(client.close)
      client.sendall(b'GET / HT')
    for client in clients:  # each is closed by the server
      with contextlib.suppress(ConnectionError):
        self.assertEqual(client.recv(1), b'')
    self.assertEqual(self.ask('/')[0], 200)

  def test_a_port_that_is_taken(self):
    self.serve()
    with self.assertRaises(OSError):
      server_lib.StatusServer(
        dashboard.Board(self.workdir), host=LOOPBACK, port=self.port
      )

  def test_after_the_end_nobody_listens(self):
    self.serve().close()
    with self.assertRaises(ConnectionRefusedError):
      self.ask('/')


@pytest.mark.slow
class HostileTest(ServerTestCase):
  def test_a_thousand_bad_requests(self):
    self.enter_context(mock.patch.object(server_lib, 'DEADLINE_S', 0.3))
    self.serve()
    for k, pieces in enumerate(hostile.requests(1000)):
      answer = self.send(*pieces, wait=k % 7 != 0)
      self.assertNotIn(TOKEN.encode(), answer)
    told = json.loads(self.ask('/status.json')[2])
    self.assertEqual(told['figures']['merges'], 6)


if __name__ == '__main__':
  absltest.main()
