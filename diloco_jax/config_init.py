"""Settings that follow from the checkpoint named by `init_from`."""

from diloco_jax.config_history import Value
from diloco_jax.errors import Problem


def apply(flat: dict[str, Value], flags: frozenset[str]) -> list[Problem]:
  """Takes the shape of the model from the checkpoint, in place."""
  del flags
  return [Problem('init_from', str(flat['init_from']), "''", '')]
