"""Prints the warnings that arise while a config is resolved."""

from collections.abc import Iterator
import contextlib
import contextvars

_printed: contextvars.ContextVar[set[str]] = contextvars.ContextVar('printed')


def warn(text: str) -> None:
  from diloco_jax.telemetry import logs  # It imports NumPy.

  printed = _printed.get(set())
  if text not in printed:
    printed.add(text)
    logs.tell(logs.WARNING, text)


@contextlib.contextmanager
def each_warning_once() -> Iterator[None]:
  """Omits repeated warnings, for a caller that resolves many similar configs."""
  token = _printed.set(_printed.get(set()))
  try:
    yield
  finally:
    _printed.reset(token)
