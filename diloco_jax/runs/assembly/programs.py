"""Traces the user's parts of a run, so that a sweep or a resume can recognize them."""

from collections.abc import Callable, Sequence
import contextlib
import dataclasses
import functools
import hashlib

import jax
import jax.numpy as jnp

from diloco_jax import algorithm
from diloco_jax.algorithm import compress
from diloco_jax.algorithm import contributions
from diloco_jax.algorithm.island_rules import Merged
from diloco_jax.config.schema import RunConfig
from diloco_jax.pytrees import PyTree
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.method import methods
from diloco_jax.tasks.base import Task
from diloco_jax.training import frozen
from diloco_jax.training import sharding
from diloco_jax.training import validation
from diloco_jax.training.sharding import MeshOptions

MODEL, TEST_LOSS = 'the model', 'the held-out loss'
LOSS = 'the loss'
OPTIMIZER = 'inner.optimizer'


def _lowered(function: Callable[..., PyTree], *arguments: PyTree) -> str:
  return jax.jit(lambda *x: function(*x)).lower(*arguments).as_text()


def _loss(
  run: RunConfig, task: Task, train: bool, lower: Callable[..., str]
) -> str:
  def loss(key: jax.Array, batch: PyTree) -> PyTree:
    return task.loss(*task.init(key), batch, key, train)

  batch = (
    Reader(task).first_batch(run.lanes)
    if train
    else next(iter(task.batches('test', None)))
  )
  return lower(loss, jax.random.key(0), batch)


def _loss_without_init(run: RunConfig, task: Task, batch: PyTree) -> str:
  """Traces the held-out loss, and the training loss with its gradient."""
  key = jax.random.key(0)
  params, state = validation.init_shapes(task, key)

  def losses(
    params: PyTree, state: PyTree, batch: PyTree, key: jax.Array
  ) -> PyTree:
    trainable, fixed = frozen.split(task, params)

    def loss(trainable: PyTree, train: bool) -> tuple[jax.Array, PyTree]:
      whole = frozen.join(trainable, fixed)
      value, (new_state, _) = task.loss(whole, state, batch, key, train)
      return value, new_state

    found = [jax.value_and_grad(loss, has_aux=True)(trainable, True)]
    with contextlib.suppress(Exception):  # Held-out batches may be different.
      found.append(loss(trainable, False))
    return jax.tree.leaves(found)

  if not getattr(task, 'places_itself', False):
    return _lowered(losses, params, state, batch, key)
  mesh = sharding.make_mesh(MeshOptions(), jax.local_devices()[:1])
  with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
    return _lowered(losses, params, state, batch, key)


def _inner_step(run: RunConfig, task: Task) -> str:
  run = dataclasses.replace(run, mesh=MeshOptions())
  trainer = assembly.make_trainer(run, task, jax.local_devices()[:1])
  tx = trainer.scheduled_optimizer()

  def step(params: PyTree, index: jax.Array, x: jax.Array) -> PyTree:
    known = {'rate': x, 'index': index, 'value': x, 'progress': x}
    return tx.update(params, tx.init(params), params, **known)

  return _lowered(step, trainer.param_shapes, 0, 0.0)


def _exchange(run: RunConfig, task: Task, setting: str) -> str:
  planned = assembly.layout(run, assembly.param_shapes(task, run.seed))
  run = planned.run

  def apply(x: PyTree, others: Sequence[PyTree], weights: jax.Array) -> PyTree:
    if setting == 'outer.rule':
      tx = methods.outer_optimizer(run, task)
      given = algorithm.Contributions(
        weights[0], jnp.int32(weights[1]), weights[2], weights[3]
      )
      return contributions.offered(
        tx,
        others[0],
        tx.init(x),
        x,
        {'contributions': given, 'progress': weights.sum()},
      )
    if setting == 'sync.merge':
      merge = methods.merge_rule(run)
      assert callable(merge)
      counts = sorted({1, min(2, run.places), run.island_count, run.places})
      return [merge(others[:k], weights[:k]) for k in counts]
    if setting == 'sync.island_rule':
      rule = methods.checked_rule(run)
      assert rule is not None
      merged = Merged(x, others[0], weights[0] > 0, others[1], others[2])
      return rule.send(x, rule.init(x)), rule.receive(
        others[3], merged, rule.init(x)
      )
    codec = {'sync.upload': methods.upload, 'sync.download': methods.download}[
      setting
    ](run)
    encoded, state = compress.encode_with_state(
      x, codec, compress.initial_state(x, codec)
    )
    return compress.decode(encoded), encoded.arrays, state

  count = max(4, run.places if setting == 'sync.merge' else 0)
  specs = map(planned.partition.specs, range(run.sync.fragments))
  return ''.join(
    _lowered(apply, x, [x] * count, jnp.ones(count)) for x in specs
  )


def text(
  run: RunConfig,
  task: Task,
  part: str,
  batch: PyTree = None,
  lower: Callable[..., str] = _lowered,
) -> str:
  """Returns a part's program with its constants, or '' if it cannot be traced.

  Args:
    run: The configuration.
    task: Its task.
    part: `MODEL`, `TEST_LOSS`, `LOSS`, or a setting that names a rule, codec or
      optimizer. Of the first three, only `LOSS` leaves out the task's `init`.
    batch: The shapes of a training batch, which `LOSS` needs.
    lower: Returns the text of a function and its arguments, for the first two parts.
  """
  tracers: dict[str, Callable[[RunConfig, Task], str]] = {
    MODEL: functools.partial(_loss, train=True, lower=lower),
    TEST_LOSS: functools.partial(_loss, train=False, lower=lower),
    LOSS: functools.partial(_loss_without_init, batch=batch),
    OPTIMIZER: _inner_step,
  }
  try:
    if part in tracers:
      return tracers[part](run, task)
    return _exchange(run, task, part)
  except Exception:  # If it cannot run either, training reports the cause.
    return ''


def calls_python(program: str) -> bool:
  return '_python_' in program


def digest(run: RunConfig, task: Task, part: str, code: str) -> str:
  """Returns a digest of `text`, and of `code` if the program calls back into it."""
  program = text(run, task, part)
  if calls_python(program):
    program += code
  return program and hashlib.sha256(program.encode()).hexdigest()
