"""Imports the private modules of JAX, which no other module of the package does.

Check the callers of these functions on every upgrade of JAX.
"""

import importlib
import types


def compilation_cache() -> types.ModuleType:
  return importlib.import_module('jax._src.compilation_cache')


def cudnn_attention() -> types.ModuleType:
  return importlib.import_module('jax._src.cudnn.fused_attention_stablehlo')
