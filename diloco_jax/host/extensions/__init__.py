"""Loads the user's code that settings name as `module:attribute`.

A process imports only the values that were passed to `trust`, so a
configuration that arrives over the network or is read from a run directory
cannot run code by itself. Nothing here imports JAX.
"""

from diloco_jax.host.extensions.blame import blamed
from diloco_jax.host.extensions.blame import describe_error
from diloco_jax.host.extensions.loader import add_folder
from diloco_jax.host.extensions.loader import is_registered
from diloco_jax.host.extensions.loader import is_trusted
from diloco_jax.host.extensions.loader import load
from diloco_jax.host.extensions.loader import own_modules
from diloco_jax.host.extensions.loader import register
from diloco_jax.host.extensions.loader import search_folders
from diloco_jax.host.extensions.loader import trust
from diloco_jax.host.extensions.points import PARAMETERS
from diloco_jax.host.extensions.points import is_optimizer
from diloco_jax.options import is_path

__all__ = [
  'PARAMETERS',
  'add_folder',
  'blamed',
  'describe_error',
  'is_optimizer',
  'is_path',
  'is_registered',
  'is_trusted',
  'load',
  'own_modules',
  'register',
  'search_folders',
  'trust',
]
