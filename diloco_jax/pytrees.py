"""The type of a pytree, for annotations."""

from typing import Any, TypeAlias

# Any registered container of arrays is a pytree, so no narrower type exists.
PyTree: TypeAlias = Any
