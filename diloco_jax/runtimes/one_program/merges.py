"""The merges and adoptions of a program, each of which is compiled on its own.

The host knows whose turn it is, and enqueues only those programs. So none has a
branch, at which the host of a GPU would wait for the devices.
"""

from collections.abc import Callable, Sequence
import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax import algorithm
from diloco_jax.algorithm import island_axis
from diloco_jax.algorithm import transformation
from diloco_jax.island import inflight
from diloco_jax.pytrees import PyTree
from diloco_jax.runtimes.one_program import method as method_lib
from diloco_jax.runtimes.one_program import partial_update
from diloco_jax.training import tpu_compiler


class Outcomes(NamedTuple):
  """What is logged of the merges of one step, with an axis of fragments."""

  merged: jax.Array  # Booleans.
  last: method_lib.Merge


def no_outcomes(state: algorithm.DilocoState) -> Outcomes:
  """Returns those of a step that has not merged anything yet."""
  outer: PyTree = [x.outer for x in state.fragments]
  last = jax.tree.map(lambda *x: jnp.stack(x), *(x.last for x in outer))
  return Outcomes(jnp.zeros(len(outer), bool), last)


class Merges:
  """Traces the programs for a `Carry` of the given shapes and shardings.

  Attributes:
    on_merge: If it is set, it gets the step, the fragment, the weights, the decoded
      messages and the new value of each merge, and its outer state. Separate programs
      compute these, so that those of the merges stay the same.
  """

  on_merge: Callable[[int, int, PyTree, PyTree], None] | None = None

  def __init__(
    self,
    method: transformation.Method,
    layout: algorithm.Partition,
    shapes: PyTree,
    replicated: jax.NamedSharding,
    due: Sequence[bool] | None = None,
  ):
    """`due` says whether all fragments merge after each step, in place of turns."""
    self._method, self._layout, self._due = method, layout, due
    self._inputs_of = jax.jit(self._inputs, static_argnums=0)
    self._value_of = jax.jit(self._value, static_argnums=0)
    self._copies = method.copies(shapes.state.global_params, {'rate': 0.0})
    small = jax.tree.map(
      lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=replicated),
      (jax.eval_shape(no_outcomes, shapes.state), np.zeros(3, np.int32)),
    )
    self.updates = {
      event: partial_update.PartialUpdate(
        functools.partial(self._apply, event), (shapes, *small)
      )
      for event in method.events()
    }

  def _apply(self, event: transformation.Event, operands: PyTree) -> PyTree:
    carry, outcomes, arguments = operands
    # The fragment's number is an argument, so that programs can be shared.
    drain, row, is_asked = arguments
    before = carry.state
    present = jnp.ones(before.skipped.shape, bool)
    step = transformation.Step(
      before.step, present, is_masked=True, drain=drain > 0, is_scheduled=True
    )
    if self._due is not None:
      step = step._replace(due=jnp.full(self._method.fragments, is_asked > 0))
    params, state = self._method.exchange(
      self._layout, [event], step, carry.params, before, self._copies
    )
    if event.is_merge:
      old: PyTree = before.fragments[event.fragment].outer
      new: PyTree = state.fragments[event.fragment].outer
      own = Outcomes(old.optimizer.merges < new.optimizer.merges, new.last)
      outcomes = jax.tree.map(lambda x, y: x.at[row].set(y), outcomes, own)
    return carry._replace(params=params, state=state), outcomes, arguments

  def _inputs(self, p: int, carry: PyTree) -> PyTree:
    theta = self._layout.take(island_axis.named(carry.state.global_params), p)
    local = island_axis.take(self._layout, island_axis.named(carry.params), p)
    _, sent, weights = self._method.contributions(
      self._layout, theta, local, carry.state.fragments[p]
    )
    return weights, sent.decoded

  def _value(self, p: int, carry: PyTree) -> PyTree:
    model = method_lib.global_model(self._layout, carry.state)
    return self._layout.take(island_axis.named(model), p)

  @functools.cached_property
  def _compiled(self) -> dict[transformation.Event, jax.stages.Compiled]:
    programs = partial_update.compile_all(list(self.updates.values()))
    return dict(zip(self.updates, programs, strict=True))

  def temporary_bytes(self) -> int:
    """Compiles the programs, and returns the most that one adds on a device."""
    described = map(tpu_compiler.describe, self._compiled.values())
    return max(x.temporary_bytes for x in described)

  def _is_asked(self, step: int) -> bool:
    return self._due is not None and step > 0 and bool(self._due[step - 1])

  def _has_turn(self, event: transformation.Event, step: int) -> bool:
    if self._due is None:
      return bool(self._method.has_turn(event, step))
    has_arrived = not event.is_merge and self._is_asked(
      step - self._method.overlap
    )
    return has_arrived or self._is_asked(step)

  def run(
    self, carry: PyTree, outcomes: Outcomes, step: int, *, drain: bool
  ) -> tuple[PyTree, Outcomes]:
    """Enqueues what is due after a step, or everything, and donates the arrays."""
    due = [x for x in self.updates if drain or self._has_turn(x, step)]
    if not due:
      return carry, outcomes
    leaves, structure = jax.tree.flatten((carry, outcomes))
    leaves.append(None)

    def wait_on_cpu() -> None:
      if not inflight.ahead_max():  # Its collectives must not overlap.
        jax.block_until_ready(leaves)

    def look(program: Callable[[int, PyTree], PyTree], p: int) -> PyTree:
      carry, _ = jax.tree.unflatten(structure, leaves[:-1])
      return jax.block_until_ready(program(p, carry))

    wait_on_cpu()
    for event in due:
      report = self.on_merge if event.is_merge else None
      inputs = look(self._inputs_of, event.fragment) if report else ()
      leaves[-1] = np.array(
        [drain, event.fragment, self._is_asked(step)], np.int32
      )
      self.updates[event].run(self._compiled[event], leaves)
      wait_on_cpu()
      if report:
        carry, _ = jax.tree.unflatten(structure, leaves[:-1])
        outer = carry.state.fragments[event.fragment].outer.optimizer
        value = look(self._value_of, event.fragment)
        report(step, event.fragment, (*inputs, value), outer)
    carry, outcomes = jax.tree.unflatten(structure, leaves[:-1])
    return carry, outcomes
