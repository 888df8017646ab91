"""Calls an island rule in the same way on every runtime."""

from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax.typing import ArrayLike

from diloco_jax import signatures
from diloco_jax.algorithm import island_rules
from diloco_jax.algorithm import keywords
from diloco_jax.algorithm.island_axis import Tensors
from diloco_jax.algorithm.island_rules import IslandRule
from diloco_jax.algorithm.island_rules import Merged
from diloco_jax.pytrees import PyTree

_PARAMETERS = {
  'init': ('params',),
  'send': ('delta', 'state'),
  'receive': ('local', 'merge', 'state'),
}


def _check_signature(name: str, function: Callable[..., PyTree]) -> None:
  try:
    signature = signatures.of(function)
    asked = {'island', 'islands'} & signature.parameters.keys()
    signature.bind(*_PARAMETERS[name], **dict.fromkeys(asked))
  except TypeError as e:
    wanted = ', '.join(_PARAMETERS[name])
    raise ValueError(
      f"the island rule's `{name}` must take ({wanted}): {e}"
    ) from e


def _as_arrays(tree: PyTree) -> PyTree:
  """Makes Python's numbers arrays whose type no longer adapts."""
  return jax.tree.map(lambda x: jnp.asarray(x, jnp.asarray(x).dtype), tree)


def _types(tree: PyTree) -> dict[str, str]:
  return {
    jax.tree_util.keystr(path): f'{x.dtype}{list(x.shape)}'
    for path, x in jax.tree.leaves_with_path(tree)
  }


def _like(what: str, result: PyTree, like: PyTree) -> PyTree:
  """Returns a result in the containers of `like`. Raises ValueError."""
  result = _as_arrays(result)
  got, wanted = _types(result), _types(like)
  for path in wanted | got:
    if got.get(path) != wanted.get(path):
      raise ValueError(
        f'the island rule returns {got.get(path, "nothing")} as {what}{path},'
        f' instead of {wanted.get(path, "nothing")}'
      )
  leaves = dict(zip(got, jax.tree.leaves(result), strict=True))
  return jax.tree.unflatten(jax.tree.structure(like), map(leaves.get, wanted))


def are_finite(tensors: Tensors) -> jax.Array:
  return jnp.array([jnp.isfinite(x).all() for x in tensors.values()]).all()


def _has_nan(state: PyTree) -> jax.Array:
  """A state may hold infinity, such as the start of a running minimum."""
  floats = (
    x for x in jax.tree.leaves(state) if jnp.issubdtype(x.dtype, jnp.inexact)
  )
  return jnp.array([jnp.isnan(x).any() for x in floats], bool).any()


class CheckedRule:
  """A rule with defaults for its omitted functions, and with checked results.

  Its methods raise ValueError while they are traced if a result has another form
  than it must.
  """

  def __init__(
    self, rule: IslandRule, adopt: str, alpha: float, islands: int = 1
  ) -> None:
    """Raises ValueError if a function is missing or has the wrong signature."""
    if not isinstance(rule, IslandRule):
      raise ValueError(
        f'expected an algorithm.IslandRule, not a {type(rule).__name__}'
      )
    if rule.init is not None and rule.receive is None:
      raise ValueError(
        'an island rule with `init` needs `receive` to change its state'
      )
    for name, function in rule._asdict().items():
      if function is not None:
        _check_signature(name, function)
    built_in = {
      'overwrite': island_rules.overwrite(),
      'blend': island_rules.blend(alpha),
      'rebase': island_rules.rebase(),
    }
    self._islands = islands
    self._init = rule.init or (lambda params: ())
    self._send = rule.send or (lambda delta, state: delta)
    self._receive = rule.receive or built_in[adopt].receive

  def _call(
    self, function: Callable[..., PyTree], island: ArrayLike, *args: PyTree
  ) -> PyTree:
    # A rule gets containers of its own, which it may change.
    own = jax.tree.map(lambda x: x, args)
    return keywords.call(
      function, *own, **keywords.place(island, self._islands)
    )

  def init(self, params: Tensors, island: ArrayLike = 0) -> PyTree:
    return _as_arrays(self._call(self._init, island, dict(params)))

  def send(
    self, delta: Tensors, state: PyTree, island: ArrayLike = 0
  ) -> Tensors:
    message = self._call(self._send, island, delta, state)
    return dict(_like('its message', message, delta))

  def receive(
    self, local: Tensors, merge: Merged, state: PyTree, island: ArrayLike = 0
  ) -> tuple[Tensors, PyTree]:
    assert self._receive is not None
    result = self._call(self._receive, island, local, merge, state)
    if not isinstance(result, tuple) or len(result) != 2:
      raise ValueError("the island rule's `receive` must return (local, state)")
    return _like('local', result[0], local), _like(
      'its state', result[1], state
    )

  def receive_finite(
    self, local: Tensors, merge: Merged, state: PyTree, island: ArrayLike = 0
  ) -> tuple[Tensors, PyTree, jax.Array]:
    """Like `receive`, and returns whether it has worked.

    After a NaN, the island takes the global value and a new state, as at a join.
    """
    local, state = self.receive(local, merge, state, island)
    has_worked = are_finite(local) & ~_has_nan(state)
    local, state = jax.tree.map(
      lambda x, y: jnp.where(has_worked, x, y),
      (local, state),
      (merge.new, self.init(merge.new, island)),
    )
    return local, state, has_worked

  def rehearse(self, anchor: Tensors, local: Tensors, new: Tensors) -> PyTree:
    """Returns the results of two rounds in which half of each message arrives."""
    state = self.init(anchor)
    for _ in range(2):
      delta = jax.tree.map(jnp.subtract, anchor, local)
      sent = {k: x / 2 for k, x in self.send(delta, state).items()}
      merge = Merged(anchor, new, jnp.bool_(True), delta, sent)
      local, state = self.receive(local, merge, state)
    return sent, local
