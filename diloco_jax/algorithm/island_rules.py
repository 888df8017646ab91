"""What an island sends, and what it does with a merge.

An *island rule* is three pure functions, which `jax.jit` traces. They see one
fragment of one island, as a dictionary from paths to float32 arrays:

  init(params) -> state
  send(delta, state) -> message
  receive(local, merge, state) -> (local, state)

Each also gets the keyword arguments `island` and `islands` if it accepts them.

Only `receive` changes the state, so a contribution that is late or rejected
changes nothing. The rules here define the settings `sync.adopt` and
`sync.error_feedback`, on every runtime.
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import optax

from diloco_jax.algorithm.adopt import adopt_overwrite
from diloco_jax.pytrees import PyTree

_Tensors = dict[str, jax.Array]


class Merged(NamedTuple):
  """A merge, as one island receives it.

  Attributes:
    anchor: The global value that the island had.
    new: The one that it receives. A slow island may have skipped some between.
    included: Whether `new` is known to include a contribution of this island that
      `anchor` did not.
    delta: That contribution's pseudo-gradient, or zeros.
    sent: Its message as the syncer has decoded it, or zeros.
  """

  anchor: _Tensors
  new: _Tensors
  included: jax.Array
  delta: _Tensors
  sent: _Tensors


class IslandRule(NamedTuple):
  """Decides what an island sends, and what it does with a merge.

  Attributes:
    init: Maps the global value to a state, which is any pytree of arrays. By
      default, there is none. It needs `receive`.
    send: Maps the pseudo-gradient and the state to a message of the same shapes,
      which the codec then encodes. By default, it is the pseudo-gradient.
    receive: Maps the island's value, a `Merged` and the state to its new value
      and state. By default, it is the adoption that `adopt` names.

  Example:
    Two islands step to -1 and -3, and send only the signs.

    >>> rule = algorithm.IslandRule(send=lambda x, _: jax.tree.map(jnp.sign, x))
    >>> tx = algorithm.diloco(optax.sgd(1.0), optax.sgd(1.0), 1, island_rule=rule)
    >>> params, grads = jnp.zeros(2), jnp.array([1.0, 3.0])
    >>> print(tx.update(grads, tx.init(params), params)[1].global_params)
    -1.0
  """

  init: Callable[..., PyTree] | None = None
  send: Callable[..., _Tensors] | None = None
  receive: Callable[..., tuple[_Tensors, PyTree]] | None = None


def overwrite() -> IslandRule:
  """Returns θ ← Θ', which loses the steps that the merge does not contain."""

  def receive(local: _Tensors, merge: Merged, state: PyTree) -> PyTree:
    return adopt_overwrite(local, merge.new), state

  return IslandRule(receive=receive)


def blend(alpha: float) -> IslandRule:
  """Returns θ ← Θ' + α (θ - Θ'), as in Streaming DiLoCo (arXiv 2501.18512)."""

  def receive(local: _Tensors, merge: Merged, state: PyTree) -> PyTree:
    return jax.tree.map(
      lambda x, y: y + alpha * (x - y), local, merge.new
    ), state

  return IslandRule(receive=receive)


def rebase() -> IslandRule:
  """Returns θ ← θ + Θ' - Θ + sent, which keeps all that the merge does not contain."""

  def receive(local: _Tensors, merge: Merged, state: PyTree) -> PyTree:
    shift = optax.tree.add(optax.tree.sub(merge.new, merge.anchor), merge.sent)
    return optax.tree.add(local, shift), state

  return IslandRule(receive=receive)


def error_feedback(decay: float = 1.0, adopt: str = 'overwrite') -> IslandRule:
  """Returns e ← β e + Δ; send Q(e); e ← e - Q(e), as in arXiv 2508.15706.

  Args:
    decay: β, the factor by which the residual e shrinks in each period.
    adopt: 'overwrite' or 'rebase', as in the run.

  Raises:
    ValueError: `adopt` is neither.
  """
  adoption = {'overwrite': overwrite().receive, 'rebase': rebase().receive}.get(
    adopt
  )
  if adoption is None:
    raise ValueError("error feedback needs adopt='overwrite' or 'rebase'")

  def send(delta: _Tensors, residual: _Tensors) -> PyTree:
    return jax.tree.map(lambda d, e: d + decay * e, delta, residual)

  def receive(local: _Tensors, merge: Merged, residual: _Tensors) -> PyTree:
    unsent = optax.tree.sub(send(merge.delta, residual), merge.sent)
    residual = optax.tree.where(merge.included, unsent, residual)
    # The residual keeps what was not sent, so the parameters must not.
    return adoption(local, merge._replace(sent=merge.delta), residual)

  return IslandRule(optax.tree.zeros_like, send, receive)
