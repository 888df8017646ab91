"""Low-rank adapters (LoRA, arXiv 2106.09685) on the transformer's matrices.

A matrix W of shape [in, out] acts as W + (alpha / rank) A Bᵀ. Its adapter is one
parameter of shape [in + out, rank] with A above B, so that a fragment always
holds both, and they are merged together.
"""

from flax import nnx
import jax
import jax.numpy as jnp

from diloco_jax.models.options import LORA_SUFFIX
from diloco_jax.models.options import LoraOptions
from diloco_jax.pytrees import PyTree


def attach(layer: nnx.Module, options: LoraOptions, rngs: nnx.Rngs) -> None:
  """Gives each targeted matrix of a layer an adapter that starts at zero."""
  for path in options.paths:
    owner, name = path.split('/')
    module = getattr(layer, owner)
    rows, columns = getattr(module, name).shape
    # PEFT draws A in the same way.
    a = jax.random.uniform(rngs.params(), (rows, options.rank), minval=-1)
    pair = jnp.concatenate([a * rows**-0.5, jnp.zeros((columns, options.rank))])
    setattr(module, name + LORA_SUFFIX, nnx.Param(pair))
    module.lora_scale = options.scale


def project(module: nnx.Module, name: str, x: jax.Array) -> jax.Array:
  """Multiplies by a module's matrix, and by its adapter if it has one."""
  y: jax.Array = x @ getattr(module, name)[...].astype(x.dtype)
  adapter = getattr(module, name + LORA_SUFFIX, None)
  if adapter is None:
    return y
  a, b = jnp.split(adapter[...].astype(x.dtype), [x.shape[-1]])
  scale: float = module.lora_scale  # type: ignore[attr-defined, unused-ignore]
  return y + (scale * (x @ a)) @ b.T


def is_adapter(path: str) -> bool:
  return path.endswith(LORA_SUFFIX)


def factors(named: dict[str, PyTree]) -> dict[str, tuple[PyTree, PyTree]]:
  """Returns A and B by the path of their matrix, given parameters by path."""
  found = {}
  for path in filter(is_adapter, named):
    matrix = path.removesuffix(LORA_SUFFIX)
    rows = len(named[matrix])
    found[matrix] = named[path][:rows], named[path][rows:]
  return found
