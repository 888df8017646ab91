"""Low-rank adapters (LoRA, arXiv 2106.09685) on the transformer's matrices.

A matrix W of shape [in, out] acts as W + (alpha / rank) A Bᵀ. Its adapter is one
parameter of shape [in + out, rank] with A above B, so that a fragment always
holds both, and they are merged together.
"""

from collections.abc import Sequence

from flax import nnx
import jax
import jax.numpy as jnp

from diloco_jax.models import fp8
from diloco_jax.models.options import LORA_SUFFIX
from diloco_jax.models.options import ROWS_SUFFIX
from diloco_jax.models.options import LoraOptions
from diloco_jax.pytrees import PyTree


def attach(
  layers: Sequence[nnx.Module], options: LoraOptions, rngs: nnx.Rngs
) -> None:
  """Gives each targeted matrix an adapter whose product starts at zero."""
  for path in options.paths:
    owner, name = path.split('/')
    modules = [getattr(layer, owner) for layer in layers]
    rows, columns = getattr(modules[0], name).shape
    # PEFT's distribution. One draw for all layers compiles much faster.
    shape = len(layers), rows, options.rank
    a = jax.random.uniform(rngs.params(), shape, minval=-1) * rows**-0.5
    pairs = jax.lax.optimization_barrier(
      jnp.pad(a, ((0, 0), (0, columns), (0, 0)))
    )
    for k, module in enumerate(modules):
      setattr(module, name + LORA_SUFFIX, nnx.Param(pairs[k]))
      module.lora_scale = options.scale


def project(module: nnx.Module, name: str, x: jax.Array) -> jax.Array:
  """Multiplies by a module's matrix, and by its adapter if it has one."""
  y = fp8.matmul(x, getattr(module, name)[...])
  adapter = getattr(module, name + LORA_SUFFIX, None)
  if adapter is None:
    return y
  a, b = jnp.split(adapter[...].astype(x.dtype), [x.shape[-1]])
  scale: float = module.lora_scale  # type: ignore[attr-defined, unused-ignore]
  return y + (scale * (x @ a)) @ b.T


def is_adapter(path: str) -> bool:
  return path.endswith((LORA_SUFFIX, ROWS_SUFFIX))


def factors(named: dict[str, PyTree]) -> dict[str, tuple[PyTree, PyTree]]:
  """Returns A and B by the path of their matrix, given parameters by path."""
  found = {}
  for path in (x for x in named if x.endswith(LORA_SUFFIX)):
    matrix = path.removesuffix(LORA_SUFFIX)
    rows = len(named[matrix])
    found[matrix] = named[path][:rows], named[path][rows:]
  return found
