"""Settings of the connections between islands and the syncer."""

import dataclasses

from diloco_jax.options import POSITIVE
from diloco_jax.options import setting


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class TransportOptions:
  """Size limits, timeouts and TLS of a transport."""

  chunk_bytes: int = setting(
    1 << 20, 'Payload bytes per frame, up to 16 MiB.', POSITIVE
  )
  message_bytes_max: int = setting(
    1 << 34, 'Largest accepted payload in bytes.', POSITIVE
  )
  inflight_bytes_max: int = setting(
    1 << 34, 'Most bytes in flight per connection.', POSITIVE
  )
  queue_max: int = setting(
    4096, 'Most unsent messages per connection.', POSITIVE
  )
  connect_timeout_s: float = setting(
    10.0, 'Connection timeout in seconds.', POSITIVE
  )
  deadline_s: float = setting(
    60.0, 'Seconds without progress before a stream is closed.', POSITIVE
  )
  backoff_first_s: float = setting(
    0.1, 'Seconds before the first reconnect; doubles each time.', POSITIVE
  )
  backoff_max_s: float = setting(
    5.0, 'Most seconds between reconnects.', POSITIVE
  )
  keepalive_s: float = setting(
    10.0,
    'A connection is closed after twice this many seconds of silence.',
    POSITIVE,
  )
  tls: bool = setting(
    True,
    'Encrypt the connections. The syncer and its islands must agree on it.',
  )
  tls_cert: str = setting(
    '',
    "PEM certificate file, in place of one that is derived from the run's token.",
  )
  tls_key: str = setting('', 'PEM private key file.')
  tls_ca: str = setting('', 'PEM file of the certificate authority.')
  mutual_tls: bool = setting(False, 'Require certificates from islands too.')
  proxy: str = setting(
    '',
    'The HTTP proxy through which an island reaches the syncer: '
    'http://HOST:PORT, or env for the one in https_proxy.',
  )

  @property
  def payload_bytes_max(self) -> int:
    """The largest payload within both bounds."""
    return min(self.message_bytes_max, self.inflight_bytes_max)

  def __post_init__(self) -> None:
    for name, value in dataclasses.asdict(self).items():
      if type(value) in (int, float) and not value > 0:
        raise ValueError(f'{name}={value}, expected more than 0')
