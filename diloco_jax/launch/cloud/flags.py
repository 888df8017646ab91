"""Checks the flags that the TPU launcher and the Ray manifest both take."""

import re

from diloco_jax.config import builtin


def is_builtin(config: str) -> bool:
  """Returns whether --config names a built-in config rather than a file.

  A path is not checked, because it may exist only on the remote machines.

  Raises:
    UserError: It is a bare name that is neither a file nor a built-in config.
  """
  is_name = bool(re.fullmatch(r'[\w-]+', config))
  return is_name and builtin.find(config) == builtin.FILES.get(config)
