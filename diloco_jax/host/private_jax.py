"""Imports the private modules of JAX, which no other module of the package does.

Check the callers of these functions on every upgrade of JAX.
"""

from collections.abc import Hashable
import importlib
import sys
import types


def compilation_cache() -> types.ModuleType:
  return importlib.import_module('jax._src.compilation_cache')


def cudnn_attention() -> types.ModuleType:
  return importlib.import_module('jax._src.cudnn.fused_attention_stablehlo')


def imported() -> list[types.ModuleType]:
  return [x for k, x in list(sys.modules.items()) if k.startswith('jax._src.')]


def pjit() -> types.ModuleType:
  return importlib.import_module('jax._src.pjit')


def trace_context() -> Hashable:
  """Returns the settings and contexts under which JAX keeps a trace."""
  context: Hashable = importlib.import_module('jax._src.config').trace_context()
  return context
