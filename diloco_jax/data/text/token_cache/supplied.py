"""Token folders of another machine, which stand in for paths in this process."""

from collections.abc import Callable, Iterator, Mapping
import contextlib
from typing import NamedTuple

from diloco_jax.data.text import remote
from diloco_jax.data.text.token_cache.manifest import Manifest


class Source(NamedTuple):
  """A manifest whose root is a URL, and a function that downloads its pieces."""

  manifest: Manifest
  download: Callable[[remote.Piece], bytes]


_stack: list[Mapping[str, Source]] = []


def find(path: str) -> Source | None:
  return next((x[path] for x in reversed(_stack) if path in x), None)


@contextlib.contextmanager
def standing_in(sources: Mapping[str, Source]) -> Iterator[None]:
  """Makes this process read these sources instead of anything at their paths."""
  _stack.append(sources)
  try:
    yield
  finally:
    _stack.remove(sources)
