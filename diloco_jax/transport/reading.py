"""Single requests to a syncer, on a connection apart from the exchange."""

from collections.abc import Callable
import contextlib
import functools
import threading
import time

import grpc

from diloco_jax.errors import NotAdmittedError
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.transport import base
from diloco_jax.transport import grpc_settings

RETRY_S = 1.0
_FIRST_TIMEOUT_S = 30.0  # It doubles, for a large answer on a slow link.
_FINAL = {
  grpc.StatusCode.UNAUTHENTICATED: NotAdmittedError,
  grpc.StatusCode.FAILED_PRECONDITION: UserError,
}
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


def _result(answer: grpc.Future, should_stop: Callable[[], bool]) -> bytes:
  """Waits for a call, which takes its whole timeout if the link is silent."""
  while True:
    with contextlib.suppress(grpc.FutureTimeoutError):
      return bytes(answer.result(RETRY_S))
    if should_stop():
      answer.cancel()
      raise InterruptedError('The syncer sends no data.')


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
    InterruptedError: It has not answered until `should_stop`.
    OSError: It no longer has what is asked for.
  """
  with _connecting:
    channel = _channel(address, token, options, trust)
  call = channel.unary_unary(f'/{grpc_settings.SERVICE}/{grpc_settings.READ}')
  metadata = ((grpc_settings.TOKEN, token.encode()),)
  timeout_s = _FIRST_TIMEOUT_S
  while True:
    try:
      answer = call.future(request, timeout=timeout_s, metadata=metadata)
      return _result(answer, should_stop)
    except grpc.RpcError as e:
      cause = ascii(e.details())[1:-1][:300]
      if e.code() in _FINAL:
        problem = Problem(f'syncer {address}', cause, '', "ask the run's owner")
        raise _FINAL[e.code()]([problem]) from e
      text = f'The syncer at {address} sends no data: {cause}'
      if e.code() == grpc.StatusCode.NOT_FOUND:
        raise OSError(text) from e
      if should_stop():
        raise InterruptedError(text) from e
      if e.code() == grpc.StatusCode.DEADLINE_EXCEEDED:
        timeout_s *= 2
    time.sleep(RETRY_S)
