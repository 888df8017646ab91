"""Contexts that pass from a thread to those that it starts, unlike JAX's own."""

from collections.abc import Callable, Iterator
import contextlib
import contextvars

Context = Callable[[], contextlib.AbstractContextManager[object]]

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


def bound[**P, R](work: Callable[P, R]) -> Callable[P, R]:
  """Returns `work` for another thread, with the contexts of this one."""
  contexts = _active.get()

  def within(*args: P.args, **kwargs: P.kwargs) -> R:
    with entered(*contexts):
      return work(*args, **kwargs)

  return within if contexts else work
