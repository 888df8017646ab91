"""What gRPC is told: sizes, times, certificates."""

from collections.abc import Iterable
import contextlib
import ipaddress
import os
import pathlib
import re
import ssl
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric import rsa
import grpc

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.transport import base
from diloco_jax.transport import token_authority
from diloco_jax.transport.token_authority import SERVER_NAME

SERVICE = 'diloco_jax.Exchange'
# Metadata; what ends in -bin may hold any bytes.
TOKEN = 'token-bin'
SESSION = 'session'
ACCEPTED = ('accepted', '1')  # from the server, once it has taken the token
# Asks for heartbeats, and gives the sender's `keepalive_s` in milliseconds.
KEEPALIVE = 'keepalive-ms'
_KEEPALIVE_MIN_S = 0.04
# With heartbeats, pings only clear away connections that lack them.
_PING_TIMEOUT_MS = 30 * 60 * 1000
CONTROL = 'control'
BULK = 'bulk'
STREAMS = (CONTROL, BULK)
READ = 'read'  # The method of single requests.
FRAME_BYTES_MAX = (1 << 24) + (1 << 20)  # the largest chunk, and room
TLS = 'launch.transport.tls'  # where the files are named
_PROXY = 'launch.transport.proxy'


def keepalive_metadata(options: base.TransportOptions) -> tuple[str, str]:
  return KEEPALIVE, str(int(min(options.keepalive_s, 1e5) * 1000))


def keepalive_of(metadata: Iterable[tuple[str, str | bytes]]) -> float:
  """Returns a peer's `keepalive_s`, or 0 if it is too old for heartbeats."""
  text = str(dict(metadata).get(KEEPALIVE, ''))
  if not re.fullmatch('[0-9]{1,9}', text):
    return 0.0
  return max(_KEEPALIVE_MIN_S, int(text) / 1000)


def channel_options(
  options: base.TransportOptions, *, is_server: bool
) -> list[tuple[str, Any]]:
  """The settings of a channel or of a server."""
  keepalive_ms = max(1, int(options.keepalive_s * 1000))
  settings: list[tuple[str, Any]] = [
    # The same at both ends, whatever the size of their own chunks.
    ('grpc.max_send_message_length', FRAME_BYTES_MAX),
    ('grpc.max_receive_message_length', FRAME_BYTES_MAX),
    ('grpc.keepalive_time_ms', keepalive_ms),
    ('grpc.keepalive_timeout_ms', _PING_TIMEOUT_MS),
    # Without it, an answer is waited for a minute, whatever the former says.
    ('grpc.http2.ping_timeout_ms', _PING_TIMEOUT_MS),
    ('grpc.keepalive_permit_without_calls', 1),
    ('grpc.http2.max_pings_without_data', 0),
    ('grpc.http2.max_frame_size', 1 << 20),
    ('grpc.http2.lookahead_bytes', 1 << 24),
  ]
  if is_server:
    # Two servers on one port would each get half of the islands.
    settings.append(('grpc.so_reuseport', 0))
    # Each end has a keepalive of its own: nobody is sent away for asking.
    settings.append(('grpc.http2.max_ping_strikes', 0))
  else:
    # Each stream has a connection of its own.
    settings.append(('grpc.use_local_subchannel_pool', 1))
    # Only single requests leave it to gRPC to connect again.
    settings.append(('grpc.max_reconnect_backoff_ms', 2000))
    # A proxy for the web may not know the syncer, so none is used unasked.
    settings.append(('grpc.enable_http_proxy', int(bool(options.proxy))))
    if options.proxy:
      settings.append(('grpc.http_proxy', proxy_url(options)))
  return settings


def proxy_url(options: base.TransportOptions) -> str:
  """Returns the proxy's URL. Raises UserError, which never shows a password."""
  url, is_given = options.proxy, options.proxy != 'env'
  if not is_given:
    url = os.environ.get('https_proxy') or os.environ.get('HTTPS_PROXY', '')
  match = re.fullmatch(r'http://([^/@\s]+@)?[^/@\s]+:[0-9]{1,5}/?', url)
  if match is None or (is_given and match[1]):
    got = 'another value' if is_given else 'env, but https_proxy is no such URL'
    fix = 'put a proxy with a password in https_proxy, and set this to env'
    raise UserError([Problem(_PROXY, got, 'http://HOST:PORT', fix)])
  return url


def _exempts(entry: str, host: str) -> bool:
  """Matches an entry of `no_proxy` as gRPC does: as a range, or at a dot."""
  with contextlib.suppress(ValueError):
    return ipaddress.ip_address(host) in ipaddress.ip_network(entry, False)
  return host == entry or host.endswith(f'.{entry.removeprefix(".")}')


def check_proxy(options: base.TransportOptions, address: str) -> None:
  """Raises UserError if the proxy is malformed, or gRPC would bypass it."""
  if not options.proxy:
    return
  proxy_url(options)
  name = 'no_grpc_proxy' if 'no_grpc_proxy' in os.environ else 'no_proxy'
  host = address.rpartition(':')[0].strip('[]').lower()
  for entry in os.environ.get(name, '').replace(' ', '').lower().split(','):
    if entry and _exempts(entry, host):
      got, fix = f'a syncer that {name} exempts', f'remove {entry} from {name}'
      raise UserError([Problem(_PROXY, got, '', fix)])


def uses_token(
  options: base.TransportOptions, trust: base.Trust | None = None
) -> bool:
  """Returns whether nothing names a certificate, so that the token vouches for it."""
  files = (options.tls_cert, options.tls_key, options.tls_ca)
  return not (options.mutual_tls or any(files) or trust)


def _check_plain(
  options: base.TransportOptions, trust: base.Trust | None
) -> None:
  if not uses_token(options, trust):
    got = 'false beside a certificate or an invitation'
    raise UserError([Problem(TLS, got, '', 'remove one of the two')])


def _problem(name: str, path: str, error: OSError) -> Problem:
  reason = error.strerror or str(error)
  return Problem(f'{TLS}_{name}', path, 'a readable PEM file', reason)


def _can_sign(certificate: bytes) -> bool:
  key = x509.load_pem_x509_certificate(certificate).public_key()
  if isinstance(key, ec.EllipticCurvePublicKey):
    return isinstance(key.curve, ec.SECP256R1 | ec.SECP384R1)
  return isinstance(key, rsa.RSAPublicKey)


def _read_files(
  options: base.TransportOptions, needed: tuple[str, ...]
) -> dict[str, bytes | None]:
  """The content of 'cert', 'key' and 'ca', None where not given.

  gRPC says nothing of a file that does not do; every connection would fail.

  Raises:
    UserError: with a problem for each file that is needed and not given, or
      is none, or does not fit the other.
  """
  paths = {
    'cert': options.tls_cert,
    'key': options.tls_key,
    'ca': options.tls_ca,
  }
  problems = [
    Problem(f'{TLS}_{name}', 'nothing', 'a PEM file', 'TLS needs it here')
    for name in needed
    if not paths[name]
  ]
  content = dict[str, bytes | None].fromkeys(paths)
  for name, path in paths.items():
    try:
      content[name] = pathlib.Path(path).read_bytes() if path else None
    except OSError as e:
      problems.append(_problem(name, path, e))
  if problems:
    raise UserError(problems)
  context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
  try:
    if options.tls_ca:
      context.load_verify_locations(options.tls_ca)
  except OSError as e:
    problems.append(_problem('ca', options.tls_ca, e))
  try:
    if 'cert' in needed:
      # Without the last argument a terminal is asked for a locked key.
      context.load_cert_chain(options.tls_cert, options.tls_key, lambda: '')
  except OSError as e:
    both = f'{options.tls_cert}, {options.tls_key}'
    problems.append(_problem('cert and its key', both, e))
  if not problems and (cert := content['cert']) and not _can_sign(cert):
    expected = 'a key of RSA, P-256 or P-384, which gRPC supports'
    where = f'launch.transport.tls_cert={options.tls_cert}'
    problems.append(Problem(where, 'another kind of key', expected, ''))
  if problems:
    raise UserError(problems)
  return content


def server_credentials(options: base.TransportOptions, token: str) -> Any:
  """None without TLS. Raises UserError where a file does not do."""
  if not options.tls:
    _check_plain(options, None)
    return None
  if uses_token(options):
    return grpc.ssl_server_credentials([token_authority.issue(token)])
  authority = ('ca',) if options.mutual_tls else ()
  files = _read_files(options, ('cert', 'key', *authority))
  return grpc.ssl_server_credentials(
    [(files['key'], files['cert'])],
    root_certificates=files['ca'] if options.mutual_tls else None,
    require_client_auth=options.mutual_tls,
  )


def server_name(
  options: base.TransportOptions, trust: base.Trust | None, address: str
) -> str:
  """Returns the name to verify if the run's certificate lacks the dialed host.

  TLS relays route by this name, so it is replaced only when that is necessary.
  """
  if uses_token(options, trust):
    return SERVER_NAME
  names: set[str] = set()
  with contextlib.suppress(OSError, ValueError, x509.ExtensionNotFound):
    trusted = trust.certificate.encode() if trust else b''
    if options.tls_ca:
      trusted = pathlib.Path(options.tls_ca).read_bytes()
    extensions = x509.load_pem_x509_certificate(trusted).extensions
    found = extensions.get_extension_for_class(x509.SubjectAlternativeName)
    names = {str(x.value) for x in found.value}
  if address.rpartition(':')[0].strip('[]') in names:
    return ''
  return (
    SERVER_NAME if SERVER_NAME in names else trust.server_name if trust else ''
  )


def channel(
  address: str,
  options: base.TransportOptions,
  credentials: grpc.ChannelCredentials | None,
  trust: base.Trust | None,
) -> grpc.Channel:
  """Returns a channel to a syncer, given the result of `client_credentials`."""
  settings = channel_options(options, is_server=False)
  if credentials is None:
    return grpc.insecure_channel(address, settings)
  if name := server_name(options, trust, address):
    settings.append(('grpc.ssl_target_name_override', name))
  return grpc.secure_channel(address, credentials, settings)


def _machine_roots() -> bytes | None:
  """Returns the machine's authorities, because gRPC prefers its bundled ones."""
  path = ssl.get_default_verify_paths().cafile
  if not path or 'GRPC_DEFAULT_SSL_ROOTS_FILE_PATH' in os.environ:
    return None
  return pathlib.Path(path).read_bytes()


def client_credentials(
  options: base.TransportOptions, token: str, trust: base.Trust | None = None
) -> Any:
  """None without TLS. Raises UserError where a file does not do.

  Without an authority, those that the machine trusts.
  """
  if not options.tls:
    _check_plain(options, trust)
    return None
  if uses_token(options, trust):
    return grpc.ssl_channel_credentials(token_authority.root(token))
  roots = (trust.certificate.encode() if trust else None) or _machine_roots()
  if not options.mutual_tls:
    return grpc.ssl_channel_credentials(_read_files(options, ())['ca'] or roots)
  files = _read_files(options, ('cert', 'key', *(() if trust else ('ca',))))
  return grpc.ssl_channel_credentials(
    files['ca'] or roots,
    private_key=files['key'],
    certificate_chain=files['cert'],
  )
