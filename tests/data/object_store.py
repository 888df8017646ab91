"""S3 and Cloud Storage emulators on loopback, for tests.

Inside `with object_store.serve('s3') as store:` (or 'gs'), this process and its
children reach only the emulator, with dummy or anonymous credentials and with
metadata lookups disabled. If TEST_MINIO names MinIO's program, that real server
stands behind 's3'.
"""

import contextlib
import functools
from http import server as http_server
import http.client
import io
import json
import os
import pathlib
import re
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from unittest import mock
import urllib.parse
import urllib.request
import uuid

import fsspec

from diloco_jax.data.text import token_stream
from diloco_jax.host.fs import disk
from diloco_jax.host.fs import filesystems

SCHEMES = ('s3', 'gs')
_HOST = '127.0.0.1'
_SECRET = 'only-for-testing'
_CONDITION = re.compile(rb'<Condition>If-None-Match</Condition>')


class Store:
  """One empty bucket at `url`.

  Attributes:
    url: The bucket's URL.
    endpoint: The emulator's HTTP address.
    downloads: The size of the body of each answer to a GET request.
    admits: Is given the handler of each request, and drops it by returning
      False.
  """

  def __init__(self, scheme):
    self._scheme = scheme
    self.bucket = f'bucket-{uuid.uuid4().hex[:12]}'
    self.url = f'{scheme}://{self.bucket}'
    self.endpoint = ''
    self.downloads = []
    self.admits = lambda request: True

  def put(self, name, data):
    """Stores an object and returns its URL."""
    if self._scheme == 's3':
      fsspec.filesystem('s3').pipe_file(f'{self.bucket}/{name}', data)
    else:
      query = urllib.parse.urlencode({'uploadType': 'media', 'name': name})
      request = urllib.request.Request(
        f'{self.endpoint}/upload/storage/v1/b/{self.bucket}/o?{query}',
        data,
        {'Content-Type': 'application/octet-stream'},
      )
      direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
      direct.open(request).close()
    return f'{self.url}/{name}'

  def upload(self, folder, name):
    """Copies a local folder into the bucket and returns its URL.

    Empty files are left out, because gcp-storage-emulator fails on them.
    """
    for file in pathlib.Path(folder).rglob('*'):
      if file.is_file() and file.stat().st_size:
        self.put(f'{name}/{file.relative_to(folder)}', file.read_bytes())
    return f'{self.url}/{name}'


def _counting(handler, store):
  class Handler(handler):
    def parse_request(self):
      if super().parse_request() and store.admits(self):
        return True
      self.close_connection = True
      return False

    def send_header(self, keyword, value):
      if self.command == 'GET' and keyword.lower() == 'content-length':
        store.downloads.append(int(value))
      super().send_header(keyword, value)

    def log(self, *args):
      pass

  return Handler


def _conditional(handler, objects, bucket):
  """Adds `ifGenerationMatch=0`, which gcp-storage-emulator ignores."""

  class Handler(handler):
    def do_POST(self):
      if 'ifGenerationMatch=0' in self.path:
        body = self.rfile.read(int(self.headers['Content-Length']))
        name = re.search(rb'"name": "([^"]*)"', body)[1].decode()
        if name in objects.objects.get(bucket, {}):
          self.send_response(412)
          self.send_header('Content-Length', '0')
          self.end_headers()
          return
        self.rfile = io.BytesIO(body)
      super().do_POST()

  return Handler


@contextlib.contextmanager
def _minio(program):
  """Yields the port of a new MinIO server."""
  with socket.create_server((_HOST, 0)) as free:
    port = free.getsockname()[1]
  settings = {
    'MINIO_ROOT_USER': 'testing', 'MINIO_ROOT_PASSWORD': _SECRET,
    'MINIO_BROWSER': 'off', 'MINIO_UPDATE': 'off',
  }  # fmt: skip
  with tempfile.TemporaryDirectory() as folder:
    command = [shutil.which(program), 'server', '--quiet']
    command += [f'--address={_HOST}:{port}', f'{folder}/data']
    with subprocess.Popen(command, env=settings | {'HOME': folder}) as server:
      try:
        while not _is_ready(port):
          assert server.poll() is None, 'MinIO has not started'
          time.sleep(0.05)
        yield port
      finally:
        server.kill()


def _is_ready(port):
  with (
    contextlib.closing(http.client.HTTPConnection(_HOST, port)) as connection,
    contextlib.suppress(OSError),
  ):
    connection.request('GET', '/minio/health/cluster')
    return connection.getresponse().status == 200
  return False


def _forwarding(port):
  """Returns an app that passes requests on, so that tests can drop them."""
  from werkzeug import wrappers

  def app(environ, start_response):
    request = wrappers.Request(environ)
    headers = {k: x for k, x in request.headers if x and k != 'Expect'}
    with contextlib.closing(http.client.HTTPConnection(_HOST, port)) as server:
      server.request(request.method, environ['RAW_URI'], request.data, headers)
      reply = server.getresponse()
      own = ('transfer-encoding', 'connection', 'server', 'date')
      kept = [x for x in reply.getheaders() if x[0].lower() not in own]
      start_response(f'{reply.status} {reply.reason}', kept)
      return [reply.read()]

  return app


def _s3_server(store, stack):
  from moto.moto_server import werkzeug_app
  from werkzeug import serving
  from werkzeug import test

  handler = _counting(serving.WSGIRequestHandler, store)
  backend, lock = werkzeug_app.create_backend_app('s3'), threading.Lock()

  def app(environ, start_response):
    # moto checks a condition and writes in two steps, where S3 takes one.
    with lock if 'HTTP_IF_NONE_MATCH' in environ else contextlib.nullcontext():
      reply = test.run_wsgi_app(backend, environ, buffered=True)
    body, status, headers = reply
    start_response(status, list(headers))
    # Only AWS names the condition that has failed.
    return [_CONDITION.sub(lambda x: b' ' * len(x[0]), b''.join(body))]

  if program := os.environ.get('TEST_MINIO'):
    app = _forwarding(stack.enter_context(_minio(program)))
  return serving.make_server(_HOST, 0, app, True, request_handler=handler)


def _gs_server(store, _):
  from gcp_storage_emulator import server
  from gcp_storage_emulator import storage
  from gcp_storage_emulator.handlers import buckets

  class Server(http_server.HTTPServer):
    request_queue_size = 128  # The default of 5 drops concurrent requests.

  objects = storage.Storage(use_memory_fs=True)
  buckets.create_bucket(store.bucket, objects)
  handler = _conditional(server.RequestHandler, objects, store.bucket)
  handler = functools.partial(_counting(handler, store), objects)
  return Server((_HOST, 0), handler)


def _client_options(endpoint):
  """Returns options that bind a client to the emulator for its whole life."""
  return {
    'gs': {'endpoint_url': endpoint, 'token': 'anon', 'project': 'test'},
    's3': {'endpoint_url': endpoint},
  }


def _environment(endpoint):
  others = ('AWS_', 'GOOGLE_', 'FSSPEC_')
  kept = {k: v for k, v in os.environ.items() if not k.startswith(others)}
  return kept | {
    'AWS_ENDPOINT_URL': endpoint,
    'AWS_ACCESS_KEY_ID': 'testing',
    'AWS_SECRET_ACCESS_KEY': _SECRET,
    'AWS_DEFAULT_REGION': 'us-east-1',
    'AWS_EC2_METADATA_DISABLED': 'true',
    'AWS_CONFIG_FILE': os.devnull,
    'AWS_SHARED_CREDENTIALS_FILE': os.devnull,
    'STORAGE_EMULATOR_HOST': endpoint,
    'NO_GCE_CHECK': 'true',
    'FSSPEC_GS': json.dumps(_client_options(endpoint)['gs']),
    'NO_PROXY': _HOST,
    'no_proxy': _HOST,
  }


@contextlib.contextmanager
def serve(scheme):
  """Yields a `Store` on a new emulator for 's3' or 'gs'."""
  store = Store(scheme)
  with contextlib.ExitStack() as stack:
    server = {'s3': _s3_server, 'gs': _gs_server}[scheme](store, stack)
    store.endpoint = f'http://{_HOST}:{server.server_address[1]}'
    stack.callback(server.server_close)
    threading.Thread(
      target=server.serve_forever, args=(0.01,), daemon=True
    ).start()
    stack.callback(server.shutdown)
    stack.enter_context(
      mock.patch.dict(os.environ, _environment(store.endpoint), clear=True)
    )
    options = _client_options(store.endpoint)
    stack.enter_context(
      mock.patch.dict(fsspec.config.conf, options, clear=True)
    )
    # A cached client would keep the endpoint of an earlier emulator.
    client = type(filesystems.filesystem(store.url)[0])
    client.clear_instance_cache()
    stack.callback(client.clear_instance_cache)
    if scheme == 's3':
      fsspec.filesystem('s3').mkdir(store.bucket)
    # A prefetch that ran after the test would look for the real service.
    stack.callback(finish_downloads)
    yield store


def finish_downloads():
  """Cancels the queued prefetches of this process and waits for the others."""
  while token_stream._pools:
    token_stream._pools.popitem()[1].shutdown(cancel_futures=True)


class Login:
  """Temporary credentials in a file, of which the store accepts only the newest."""

  def __init__(self, store, folder):
    self._is_s3 = store.url.startswith('s3')
    self._file = pathlib.Path(folder, 'credentials')
    self._valid = None
    store.admits = self._admits
    del os.environ['AWS_ACCESS_KEY_ID'], os.environ['AWS_SECRET_ACCESS_KEY']
    os.environ['AWS_SHARED_CREDENTIALS_FILE'] = str(self._file)
    self.renew()
    filesystems.forget_credentials(store.url)
    if not self._is_s3:  # The endpoint in fsspec's configuration still holds.
      os.environ['GOOGLE_APPLICATION_CREDENTIALS'] = str(self._file)
      fsspec.config.conf['gs'] |= {'token': 'google_default', 'project': ''}
      os.environ['GOOGLE_CLOUD_PROJECT'] = 'test'
      del os.environ['STORAGE_EMULATOR_HOST']

  def renew(self):
    token = uuid.uuid4().hex
    text = f'[default]\naws_access_key_id=a\naws_secret_access_key=b\naws_session_token={token}\n'
    if not self._is_s3:
      # The library never tries to refresh a token with this expiry.
      unused = dict.fromkeys(
        ('client_id', 'client_secret', 'refresh_token'), 'x'
      )
      login = {
        'type': 'authorized_user',
        'token': token,
        'expiry': '2999-01-01T00:00:00Z',
      }
      text = json.dumps(unused | login | {'quota_project_id': 'test'})
    disk.write_atomic(self._file, text)
    self._valid = token

  def expire(self):
    self._valid = None

  def _admits(self, request):
    if self._valid and self._valid in str(request.headers):
      return True
    request.rfile.read(int(request.headers.get('Content-Length') or 0))
    status, body = 401, b'{"error": {"code": 401, "message": "Login required"}}'
    if self._is_s3:
      status, body = (
        400,
        b'<Error><Code>ExpiredToken</Code><Message>The provided token has expired.</Message></Error>',
      )
    head = b'HTTP/1.1 %d No\r\nConnection: close\r\nContent-Length: %d\r\n\r\n'
    request.wfile.write(
      head % (status, len(body)) + body * (request.command != 'HEAD')
    )
    return False
