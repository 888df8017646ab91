"""What a user's code gives, checked where it comes in: a line for a mistake.

Values are looked at by shape and dtype alone, so that a check neither computes
nor waits for a device, and holds while a function is traced.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm import tensors
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import per_run
from diloco_jax.pytrees import PyTree
from diloco_jax.training import frozen


def _kind(x: Any) -> str:
  """As in 'float32[8, 2]'; for what is no array, its type."""
  if not hasattr(x, 'dtype') or not hasattr(x, 'shape'):
    return type(x).__name__
  return f'{x.dtype}{list(x.shape)}'


def is_float(x: Any) -> bool:
  """Returns whether `x` is an array of floating point numbers."""
  dtype = getattr(x, 'dtype', None)
  return isinstance(dtype, np.dtype) and jnp.issubdtype(dtype, jnp.floating)


def _at(where: str, name: str) -> str:
  """A tree that is one array has no name in it."""
  return f'{where}, {name}' if name else where


def _named(tree: Any) -> list[tuple[str, Any]]:
  return list(zip(A.leaf_names(tree), jax.tree.leaves(tree), strict=True))


def _differences(
  where: str, got: Any, wanted: Any, as_in: str, fix: str
) -> list[Problem]:
  """A problem for each array that has another shape or dtype, or is missing."""
  had = {name: _kind(x) for name, x in _named(got)}
  should = {name: _kind(x) for name, x in _named(wanted)}
  return [
    Problem(
      _at(where, name),
      had.get(name, 'nothing'),
      f'{should.get(name, "nothing")}, as {as_in}',
      fix,
    )
    for name in sorted(had.keys() | should.keys())
    if had.get(name) != should.get(name)
  ]


# Parameters.


def check_params(params: Any, where: str) -> None:
  """Raises UserError where parameters cannot be trained and merged.

  Args:
    params: pytree of arrays, or of what stands for them while tracing.
    where: they come from.
  """
  problems = []
  seen: dict[int, str] = {}  # by the identity of the array
  names: set[str] = set()
  for name, x in _named(params):
    if not is_float(x):
      problems.append(
        Problem(
          _at(where, name), _kind(x), 'an array of floating point numbers',
          'pass NumPy or JAX arrays' if hasattr(x, 'numpy')
          else 'keep what is not trained out of the parameters',
        )
      )  # fmt: skip
    elif id(x) in seen:
      problems.append(
        Problem(
          _at(where, name), f'the same array as {seen[id(x)]}',
          'an array of its own',
          'share a parameter in the loss, not in the tree',
        )
      )  # fmt: skip
    if name in names:
      problems.append(
        Problem(_at(where, name), 'two parameters', 'one a path', 'rename one')
      )
    seen[id(x)] = name
    names.add(name)
  if not names:
    problems.append(Problem(where, 'no parameters', 'at least one array', ''))
  if problems:
    raise UserError(problems)


def check_tensors(params: PyTree, rules: str) -> None:
  """Raises UserError if the rules of `sync.tensors` do not fit a model."""
  try:
    if rules != tensors.AUTO:
      A.describe(params, rules)
  except ValueError as e:
    expected = 'PATTERN=AXES[:ROLE], with one of l, b, i and o for each axis'
    raise UserError([Problem('sync.tensors', str(e), expected, '')]) from e


def is_low_precision(x: PyTree) -> bool:
  """Returns whether an array is floating point and narrower than float32."""
  return is_float(x) and x.dtype.itemsize < 4


def low_precision_warning(params: PyTree) -> str:
  """Returns a warning for a user's loop that has no master weights, or ''."""
  narrow = [(name, x) for name, x in _named(params) if is_low_precision(x)]
  if not narrow:
    return ''
  name, x = narrow[0]
  return (
    f'{_at("connect, params", name)} is {x.dtype}, in which small updates from'
    ' your optimizer and from merges round away; keep the parameters in float32'
    f' and cast them to {x.dtype} in the loss'
  )


def initializer(task: Any) -> Callable[[jax.Array], tuple[PyTree, PyTree]]:
  """Returns `task.init` with checks, compiled. A run traces it only once.

  It raises UserError if `init` gives something else than parameters and a state.
  """

  # It is a new function, so JAX cannot reuse the trace of an earlier run.
  def init(key: jax.Array) -> Any:
    made = task.init(key)
    if not isinstance(made, tuple) or len(made) != 2:
      raise UserError(
        [
          Problem(
            'task.init', _kind(made), 'a pair (params, state)',
            'return params, {} where there is no state',
          )
        ]
      )  # fmt: skip
    trainable, fixed = frozen.split(task, made[0])
    if fixed is not None and not jax.tree.leaves(trainable):
      expected = 'at least one parameter that is trained'
      raise UserError([Problem('task.is_frozen', 'True for all', expected, '')])
    check_params(trainable, 'task.init')
    return made

  # The function keeps the task alive, so no other one can have its `id`.
  return per_run.once(('init', id(task)), lambda: jax.jit(init, inline=True))


def init_shapes(task: Any, key: Any) -> tuple[Any, Any]:
  """Shapes of a task's parameters and state, without allocating them.

  Raises:
    UserError: `init` gives something else, or parameters that do not fit.
  """
  # The shapes must not refer to the caller's mesh.
  return jax.tree.map(
    lambda x: x.update(sharding=None), jax.eval_shape(initializer(task), key)
  )


# The loss.


def checked_loss(made: Any, state: Any) -> tuple[Any, Any, Any]:
  """(loss, state, metrics) as a task's `loss` gave them, while it is traced.

  Args:
    made: what `loss` returned.
    state: that it was given.

  Raises:
    UserError: they have another structure, shape or dtype than they should.
  """
  where = 'task.loss'
  match made:
    case (loss, (new, dict(metrics))):
      pass
    case _:
      got = jax.tree.structure(made)
      expected = '(loss, (state, metrics)), metrics by name'
      raise UserError([Problem(where, f'{got}', expected, '')])
  problems = []
  if jnp.shape(loss) != () or not is_float(loss):
    fix = 'take the mean over the batch'
    problems.append(Problem(where, _kind(loss), 'a floating point scalar', fix))
  for name, x in metrics.items():
    if jnp.shape(x) != ():
      problems.append(
        Problem(f'{where}, metric {name}', _kind(x), 'a scalar', '')
      )
  fix = 'return the state as it was given, with new values'
  problems += _differences(f'{where}, state', new, state, 'it was given', fix)
  if problems:
    raise UserError(problems)
  return loss, new, metrics


# Batches.


def rows(batch: Any) -> int:
  """Samples in a batch: its leading dimension."""
  return int(jax.tree.leaves(batch)[0].shape[0])


def batch_tokens(task: Any, batch: Any) -> int:
  """Tokens in a batch, as the task counts them; else its leading dimension."""
  count = getattr(task, 'batch_tokens', None)
  return int(count(batch)) if count is not None else rows(batch)


def check_batch(batch: Any, parts: int) -> None:
  """Raises UserError where an array cannot be split over its leading axis.

  Args:
    batch: pytree of arrays.
    parts: that it is split into: devices times accumulated parts.
  """
  problems = []
  for name, x in _named(batch):
    shape = np.shape(x)
    if not shape or shape[0] % parts:
      problems.append(
        Problem(
          _at('task.batches', name), _kind(x),
          f'a leading axis that is a multiple of {parts}',
          'change the batch, the mesh, which splits it, or inner.accumulate',
        )
      )  # fmt: skip
  if problems:
    raise UserError(problems)


def check_alike(batch: Any, first: Any, step: int) -> None:
  """Raises UserError where a batch has not the shapes of the first one.

  Args:
    batch: pytree of arrays.
    first: shapes of the first one.
    step: that it is for.
  """
  leaves, structure = jax.tree.flatten(batch)
  wanted, wanted_structure = jax.tree.flatten(first)
  if structure == wanted_structure and all(
    x.shape == y.shape and x.dtype == y.dtype
    for x, y in zip(leaves, wanted, strict=True)
  ):
    return
  where = f'task.batches, step {step}'
  fix = 'pad or drop what is left over'
  raise UserError(
    _differences(where, batch, first, 'in the first one', fix)
    or [Problem(where, str(structure), str(wanted_structure), fix)]
  )


def endless(batches: Iterable[Any]) -> Iterator[Any]:
  """The batches of a lease. Raises UserError where there is no next one."""
  yield from batches
  raise UserError(
    [
      Problem(
        "task.batches('train', lease)", 'an end', 'batches without end',
        'begin again, in another order',
      )
    ]
  )  # fmt: skip


# What a training loop hands over.


def check_step(params: Any, loss: Any, tokens: Any, like: Any) -> None:
  """Raises UserError where `Island.step` is called with something else.

  Args:
    params: after the step.
    loss: of the step, or None.
    tokens: of the batch.
    like: the parameters that `connect` was given, or their shapes.
  """
  where = 'island.step'
  fix = 'give the parameters alone, as connect had them'
  problems = _differences(f'{where}, params', params, like, 'at connect', fix)
  if loss is not None and (jnp.shape(loss) != () or not is_float(loss)):
    problems.append(
      Problem(f'{where}, loss', _kind(loss), 'a floating point scalar', '')
    )
  if not isinstance(tokens, int | np.integer):
    fix = 'count them on the host, by the shape of the batch'
    problems.append(
      Problem(f'{where}, tokens', _kind(tokens), 'a whole number', fix)
    )
  if problems:
    raise UserError(problems)
