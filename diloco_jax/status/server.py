"""A small HTTP server for people who look at a run, and for those who attack.

It answers GET and HEAD and changes nothing. Whatever it is sent, it spends a
bounded time, memory and number of threads on it, and the run goes on.
"""

import contextlib
import hmac
import http
import http.server
import io
import ipaddress
import json
import logging
import socket
import socketserver
import threading
import time
from typing import Any
import urllib.parse

from diloco_jax.status import page
from diloco_jax.status import prometheus
from diloco_jax.status.dashboard import Board

HEAD_BYTES_MAX = 8192  # request line and headers
DEADLINE_S = 5.0  # for a whole request, and again for its answer
CONNECTIONS_MAX = 16  # at a time; more are closed at once
ANSWERS_PER_S = 50  # on average; whoever asks faster waits
TEXT = 'text/plain; charset=utf-8'

HEADERS = {
  'Cache-Control': 'no-store',
  'X-Content-Type-Options': 'nosniff',
  'Referrer-Policy': 'no-referrer',  # the address may hold the token
  'Cross-Origin-Resource-Policy': 'same-origin',
  'Content-Security-Policy': page.POLICY,
}


def is_loopback(host: str) -> bool:
  """Whether only this machine can reach what listens there."""
  if host == 'localhost':
    return True
  try:
    return ipaddress.ip_address(host).is_loopback
  except ValueError:
    return False


def _head(connection: socket.socket) -> bytes:
  """What was sent up to the empty line; raises OSError, TimeoutError.

  A byte now and then does not keep it: the time is that of the whole head.
  """
  deadline = time.monotonic() + DEADLINE_S
  head = b''
  while b'\r\n\r\n' not in head and b'\n\n' not in head:
    left_s = deadline - time.monotonic()
    if left_s <= 0:
      raise TimeoutError
    connection.settimeout(left_s)
    piece = connection.recv(HEAD_BYTES_MAX + 1 - len(head))
    head += piece
    if not piece or len(head) > HEAD_BYTES_MAX:
      break
  return head


class _Handler(http.server.BaseHTTPRequestHandler):
  """One connection with one request, parsed by the standard library."""

  server: '_Server'
  server_version = 'diloco_jax'
  sys_version = ''

  def setup(self) -> None:
    self.connection = self.request
    head = _head(self.connection)
    self.is_too_long = len(head) > HEAD_BYTES_MAX
    self.rfile = io.BytesIO(head)
    self.wfile = io.BytesIO()
    self._scraped_at: float | None = None

  def finish(self) -> None:
    self.connection.settimeout(DEADLINE_S)  # of all that is sent
    self.connection.sendall(self.wfile.getvalue())
    if self._scraped_at is not None:
      self.server.board.scrapes.answered(
        self._scraped_at, self.client_address[0]
      )

  def parse_request(self) -> bool:
    if self.is_too_long:
      self.requestline, self.command = '', 'GET'
      self.request_version = self.protocol_version
      self.send_error(http.HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE)
      return False
    return super().parse_request()

  def do_GET(self) -> None:
    """Answers, or says why not."""
    path, _, query_text = self.path.partition('?')
    query = dict(urllib.parse.parse_qsl(query_text, max_num_fields=8))
    board, ok = self.server.board, http.HTTPStatus.OK
    if refusal := self._refusal(query):
      self.send_error(http.HTTPStatus.FORBIDDEN, refusal)
    elif path == '/':
      self._answer(ok, 'text/html; charset=utf-8', page.DOCUMENT)
    elif path == '/status.json':
      told = board.read(query.get('since', ''))
      text = json.dumps(told, separators=(',', ':'))
      self._answer(ok, 'application/json', text.encode())
    elif path == '/metrics':
      self._scraped_at = time.monotonic()
      self._answer(ok, prometheus.MIME, board.metrics().encode())
    else:
      self.send_error(http.HTTPStatus.NOT_FOUND)

  do_HEAD = do_GET  # `_answer` leaves the body out  # noqa: N815

  def _refusal(self, query: dict[str, str]) -> str:
    """Why this reader may not look; '' if it may."""
    token = self.server.token
    if token:
      shown = self.headers.get('Authorization', '').removeprefix('Bearer ')
      shown = shown or query.get('token', '')
      if hmac.compare_digest(shown.encode(), token.encode()):
        return ''
      return 'the token of the run is needed: ?token=..., from DIR/token'
    # A page from elsewhere may have its own name lead to this machine, to
    # read what is here with the help of a browser that runs here.
    name = urllib.parse.urlsplit(f'//{self.headers.get("Host", "")}').hostname
    if name is None or is_loopback(name):
      return ''
    return 'this page is for this machine: use localhost'

  def send_error(
    self, code: int, message: str | None = None, explain: str | None = None
  ) -> None:
    """One line of text, in place of the standard library's page."""
    del explain
    status = http.HTTPStatus(code)
    if status is http.HTTPStatus.NOT_IMPLEMENTED:
      status = http.HTTPStatus.METHOD_NOT_ALLOWED
      message = 'GET and HEAD only'
    # What was sent is not said again: it may be anything.
    if status not in (
      http.HTTPStatus.METHOD_NOT_ALLOWED, http.HTTPStatus.FORBIDDEN,
    ):  # fmt: skip
      message = status.phrase
    self._answer(status, TEXT, f'{message}\n'.encode())

  def _answer(self, status: http.HTTPStatus, mime: str, body: bytes) -> None:
    self.send_response(status)
    if status is http.HTTPStatus.METHOD_NOT_ALLOWED:
      self.send_header('Allow', 'GET, HEAD')
    for name, value in HEADERS.items():
      self.send_header(name, value)
    self.send_header('Content-Type', mime)
    self.send_header('Content-Length', str(len(body)))
    self.end_headers()
    if self.command != 'HEAD':
      self.wfile.write(body)

  def log_message(self, format: str, *args: Any) -> None:  # noqa: A002
    """Readers leave no lines in the log of a run."""


class _Server(socketserver.ThreadingMixIn, http.server.HTTPServer):
  """A thread for each of a few connections."""

  daemon_threads = True
  request_queue_size = CONNECTIONS_MAX
  allow_reuse_port = False  # a port that another run has is not shared

  def __init__(self, host: str, port: int, board: Board, token: str):
    if ':' in host:
      self.address_family = socket.AF_INET6
    self.board = board
    self.token = token
    self._room = threading.BoundedSemaphore(CONNECTIONS_MAX)
    super().__init__((host, port), _Handler)

  def server_bind(self) -> None:
    # That of HTTPServer asks the network for the name of this machine.
    socketserver.TCPServer.server_bind(self)
    self.server_name, self.server_port = self.server_address[:2]

  def process_request(self, request: Any, client_address: Any) -> None:
    if self._room.acquire(blocking=False):
      super().process_request(request, client_address)
    else:
      self.shutdown_request(request)

  def process_request_thread(self, request: Any, client_address: Any) -> None:
    try:
      super().process_request_thread(request, client_address)
    finally:
      self._room.release()

  def handle_error(self, request: Any, client_address: Any) -> None:
    # Readers that go away or are too slow are nothing to tell of.
    del request, client_address
    logging.debug('a request was not answered', exc_info=True)


class StatusServer:
  """Serves a board until it is closed; a thread that sleeps while nobody asks."""

  def __init__(
    self, board: Board, *, host: str = '127.0.0.1', port: int = 0,
    token: str = '',
  ):  # fmt: skip
    """Begins to listen.

    Args:
      board: of the run.
      host: the address to listen at.
      port: 0: any free one.
      token: that readers must show; '': only for a loopback address.

    Raises:
      OSError: the address cannot be had.
    """
    assert token or is_loopback(host), host
    self._server = _Server(host, port, board, token)
    self._closing = False
    self._thread = threading.Thread(
      target=self._serve, name='status', daemon=True
    )
    self._thread.start()

  @property
  def url(self) -> str:
    """Of the page, without a token."""
    host, port = self._server.server_address[:2]
    shown = f'[{host}]' if ':' in str(host) else host
    return f'http://{shown}:{port}/'

  def close(self) -> None:
    """Stop listening; answers that are under way are given."""
    if self._closing:
      return
    self._closing = True
    with contextlib.suppress(OSError):  # wakes the thread
      host, port = self._server.server_address[:2]
      socket.create_connection((host, port), timeout=DEADLINE_S).close()
    self._thread.join(DEADLINE_S)
    self._server.server_close()

  def _serve(self) -> None:
    second, answers = 0.0, 0
    while not self._closing:
      self._server.handle_request()
      now = time.monotonic()
      if now - second >= 1.0:
        second, answers = now, 0
      answers += 1
      if answers >= ANSWERS_PER_S and not self._closing:
        time.sleep(max(0.0, second + 1.0 - now))
