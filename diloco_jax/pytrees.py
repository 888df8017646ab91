"""The type of a pytree, for annotations."""

from typing import Any

# Any registered container of arrays is a pytree, so no narrower type exists.
type PyTree = Any
