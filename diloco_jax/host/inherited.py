"""Contexts that pass from a thread to those that it starts, unlike JAX's own."""

from collections.abc import Callable, Iterator
import contextlib
import contextvars
from typing import ParamSpec, TypeVar

Context = Callable[[], contextlib.AbstractContextManager[object]]
_P = ParamSpec('_P')
_R = TypeVar('_R')

_active: contextvars.ContextVar[tuple[Context, ...]] = contextvars.ContextVar(
  'inherited', default=()
)


@contextlib.contextmanager
def entered(*contexts: Context) -> Iterator[None]:
  """Enters the contexts, here and in every function that is `bound` meanwhile."""
  with contextlib.ExitStack() as stack:
    stack.callback(_active.reset, _active.set((*_active.get(), *contexts)))
    for context in contexts:
      stack.enter_context(context())
    yield


def bound(work: Callable[_P, _R]) -> Callable[_P, _R]:
  """Returns `work` for another thread, with the contexts of this one."""
  contexts = _active.get()

  def within(*args: _P.args, **kwargs: _P.kwargs) -> _R:
    with entered(*contexts):
      return work(*args, **kwargs)

  return within if contexts else work
