"""Compiles a function that reads and changes only a few leaves of a large state."""

from collections.abc import Callable, Sequence

import jax
from jax.extend import core

from diloco_jax.pytrees import PyTree

Leaves = list[jax.Array]


class PartialUpdate:
  """A program that takes only the leaves that it uses, and updates them in place.

  Its leaves have no names, so equal fragments have equal programs.

  Attributes:
    traced: The program, to be compiled for `run`.
  """

  def __init__(self, change: Callable[[PyTree], PyTree], shapes: PyTree):
    """Traces `change` for a state of these shapes and shardings."""
    leaves = jax.tree.leaves(shapes)
    closed = jax.make_jaxpr(change)(shapes)
    jaxpr = closed.jaxpr
    before, after = jaxpr.invars, jaxpr.outvars
    indices = range(len(leaves))
    self._changed = [k for k in indices if after[k] is not before[k]]
    operands = [x for equation in jaxpr.eqns for x in equation.invars]
    operands += [after[k] for k in self._changed]
    used = {x for x in operands if isinstance(x, core.Var)}
    self._read = [
      k for k in indices if after[k] is before[k] and before[k] in used
    ]

    def update(changed: Leaves, read: Leaves) -> Leaves:
      given: list[jax.Array | None] = [None] * len(leaves)
      for k, x in zip(self._changed + self._read, changed + read, strict=True):
        given[k] = x
      outputs = jax.core.eval_jaxpr(jaxpr, closed.consts, *given)
      return [outputs[k] for k in self._changed]

    changed, read = self._select(leaves)
    self.traced = jax.jit(
      update,
      out_shardings=[x.sharding for x in changed],
      donate_argnums=0,
      keep_unused=True,
    ).trace(changed, read)

  def _select(self, leaves: Leaves) -> tuple[Leaves, Leaves]:
    return [leaves[k] for k in self._changed], [leaves[k] for k in self._read]

  def run(self, compiled: jax.stages.Compiled, leaves: Leaves) -> None:
    """Replaces those of the state's leaves that change."""
    for k, x in zip(
      self._changed, compiled(*self._select(leaves)), strict=True
    ):
      leaves[k] = x


def compile_all(updates: Sequence[PartialUpdate]) -> list[jax.stages.Compiled]:
  """Compiles each distinct program once."""
  known: dict[str, jax.stages.Compiled] = {}
  found = []
  for update in updates:
    lowered = update.traced.lower()
    text = lowered.as_text()
    if text not in known:
      known[text] = lowered.compile()
    found.append(known[text])
  return found
