"""Single requests to a syncer, on a connection apart from the exchange."""

from collections.abc import Callable
import functools
import threading
import time

import grpc

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.transport import base
from diloco_jax.transport import grpc_settings

RETRY_S = 1.0
_FIRST_TIMEOUT_S = 30.0  # It doubles, for a large answer on a slow link.
_FINAL = (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.FAILED_PRECONDITION)
_connecting = threading.Lock()


@functools.cache
def _channel(
  address: str,
  token: str,
  options: base.TransportOptions,
  trust: base.Trust | None,
) -> grpc.Channel:
  credentials = grpc_settings.client_credentials(options, token, trust)
  return grpc_settings.channel(address, options, credentials, trust)


def read(
  address: str,
  token: str,
  options: base.TransportOptions,
  trust: base.Trust | None,
  request: bytes,
  should_stop: Callable[[], bool],
) -> bytes:
  """Returns the syncer's answer, and waits out an outage until `should_stop`.

  Raises:
    UserError: The syncer refuses the credential or the request.
    OSError: It has not answered, or no longer has what is asked for.
  """
  with _connecting:
    channel = _channel(address, token, options, trust)
  call = channel.unary_unary(f'/{grpc_settings.SERVICE}/{grpc_settings.READ}')
  metadata = ((grpc_settings.TOKEN, token.encode()),)
  timeout_s = _FIRST_TIMEOUT_S
  while True:
    try:
      return bytes(call(request, timeout=timeout_s, metadata=metadata))
    except grpc.RpcError as e:
      cause = ascii(e.details())[1:-1][:300]
      if e.code() in _FINAL:
        fix = "ask the run's owner"
        raise UserError([Problem(f'syncer {address}', cause, '', fix)]) from e
      if e.code() == grpc.StatusCode.NOT_FOUND or should_stop():
        raise OSError(f'The syncer at {address} sends no data: {cause}') from e
      if e.code() == grpc.StatusCode.DEADLINE_EXCEEDED:
        timeout_s *= 2
    time.sleep(RETRY_S)
