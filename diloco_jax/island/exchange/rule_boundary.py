"""Runs an island rule's `receive` on the devices, at a step boundary.

Its *operand* is the merge and the rule's state as one flat dictionary, so that it
reaches the other hosts of an island as any other received value does.
"""

from collections.abc import Collection, Mapping
import functools

import jax
import jax.numpy as jnp
from jax.sharding import Sharding

from diloco_jax import algorithm as A
from diloco_jax.algorithm import checked_rule
from diloco_jax.algorithm import island_axis
from diloco_jax.algorithm.checked_rule import CheckedRule
from diloco_jax.algorithm.island_rules import Merged
from diloco_jax.island.exchange import device_ops
from diloco_jax.island.exchange.device_ops import Device
from diloco_jax.island.multihost.group import Host
from diloco_jax.pytrees import PyTree
from diloco_jax.storage import named
from diloco_jax.training import local_shards

RULE = 'rule'  # The mode of adoption, beside those of `sync.adopt`.
HAS_WORKED = 'has_worked'  # In the result, beside the arrays of the state.


def flat(**trees: PyTree) -> Host:
  """Returns arrays by path. Random keys become their data."""
  return named.named(trees)


def _restored(arrays: Mapping[str, PyTree], like: PyTree) -> PyTree:
  """Inverts `flat`, while a program is traced."""
  leaves = [
    jax.random.wrap_key_data(arrays[name], impl=jax.random.key_impl(x))
    if jnp.issubdtype(x.dtype, jax.dtypes.prng_key)
    else arrays[name]
    for name, x in named.leaves_by_name(like).items()
  ]
  return jax.tree.unflatten(jax.tree.structure(like), leaves)


class FlatRule:
  """The functions of a rule, with flat states and operands."""

  def __init__(self, rule: CheckedRule) -> None:
    self._rule = rule
    self.init = jax.jit(lambda params: flat(state=rule.init(params)))
    self.send = jax.jit(self._send)

  def _send(self, anchor: Device, local: Device, state: Device) -> PyTree:
    """Returns the pseudo-gradient, the message, and whether that is finite."""
    delta = jax.tree.map(jnp.subtract, anchor, island_axis.widened(local))
    given = _restored(state, {'state': self._rule.init(anchor)})
    message = self._rule.send(delta, **given)
    return delta, message, checked_rule.are_finite(message)

  def example(self, params: Device) -> PyTree:
    """Returns the arguments that an operand stands for."""
    merge = Merged(params, params, jnp.bool_(False), params, params)
    return {'merge': merge, 'state': self._rule.init(params)}

  def receive(self, local: Device, operand: Device) -> PyTree:
    wide = island_axis.widened(local)
    given = _restored(operand, self.example(wide))
    new, state, has_worked = self._rule.receive_finite(wide, **given)
    return A.adopt_overwrite(local, new), flat(
      state=state, **{HAS_WORKED: has_worked}
    )


def _like_parameters(
  arrays: Mapping[str, PyTree],
  specs: Mapping[str, PyTree],
  shardings: Mapping[str, Sharding],
) -> dict[str, Sharding]:
  """Shards an array as the parameter whose name and shape it has, or not at all."""
  whole = next(iter(shardings.values()))
  if isinstance(whole, jax.NamedSharding):
    whole = whole.update(spec=jax.P())

  def choose(path: str, shape: tuple[int, ...]) -> Sharding:
    alike = (
      k for k, x in specs.items() if x.shape == shape and f'/{k}/' in f'{path}/'
    )
    name = max(alike, key=len, default=None)
    return whole if name is None else shardings[name]

  return {path: choose(path, x.shape) for path, x in arrays.items()}


class RuleBoundary(device_ops.Boundary):
  """A boundary that also adopts in the mode RULE.

  Attributes:
    rule: The island rule.
    operands: For each fragment, the shapes and shardings of its operand.
  """

  def __init__(
    self,
    partition: A.Partition,
    alpha: float,
    shardings: PyTree,
    offload: bool,
    *,
    rule: CheckedRule,
  ) -> None:
    super().__init__(partition, alpha, shardings, offload)
    self.rule = FlatRule(rule)
    self.operands: list[dict[str, jax.ShapeDtypeStruct]] = []
    self._receivers = []
    self._results: list[Device] = []
    for p in range(len(partition.sizes)):
      specs, own = partition.specs(p), partition.take(shardings, p)
      alike = functools.partial(_like_parameters, specs=specs, shardings=own)
      operand = jax.eval_shape(lambda x: flat(**self.rule.example(x)), specs)
      _, result = jax.eval_shape(self.rule.receive, specs, operand)
      self.operands.append(
        {k: operand[k].update(sharding=x) for k, x in alike(operand).items()}
      )
      self._receivers.append(
        jax.jit(
          self.rule.receive,
          out_shardings=(own, alike(result)),
          donate_argnums=0,
          keep_unused=True,
        )
      )

  def hold(self, fragment: int, values: Mapping[str, PyTree]) -> Device:
    operand = self.operands[fragment]
    if values.keys() != operand.keys():
      return super().hold(fragment, values)
    return {
      k: local_shards.place(x, operand[k].sharding) for k, x in values.items()
    }

  def adopt(
    self, params: PyTree, fragment: int, mode: str, operand: Device
  ) -> PyTree:
    if mode != RULE:
      return super().adopt(params, fragment, mode, operand)
    local, result = self._receivers[fragment](
      self.view(params, fragment), operand
    )
    self._results.append(result)
    return self._put(params, fragment, local)

  def take_result(self) -> Device:
    """Returns the state after the last adoption by the rule, with HAS_WORKED."""
    return self._results.pop()

  def warm_up(
    self, params: PyTree, modes: Collection[str] = device_ops.MODES
  ) -> None:
    super().warm_up(params, modes)
    for p, receive in enumerate(self._receivers):
      receive.lower(self.view(params, p), self.operands[p]).compile()
