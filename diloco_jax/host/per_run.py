"""Remembers results of the user's code until the end of one run.

No result may serve the next run, because that code may read the seed, an argument or
a global variable. Outside a run, and in its further threads, nothing is remembered.
"""

from collections.abc import Callable, Hashable, Iterator
import contextlib
import contextvars
from typing import cast

_known: contextvars.ContextVar[dict[Hashable, object] | None] = (
  contextvars.ContextVar('known', default=None)
)


@contextlib.contextmanager
def remembering() -> Iterator[None]:
  token = _known.set(known := dict[Hashable, object]())
  try:
    yield
  finally:
    known.clear()  # A copy of the context may outlive the run.
    _known.reset(token)


def once[Result](key: Hashable, make: Callable[[], Result]) -> Result:
  """Returns what `make` has returned for this key earlier in the run."""
  if (known := _known.get()) is None:
    return make()
  if key not in known:
    known[key] = make()
  return cast(Result, known[key])
