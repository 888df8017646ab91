"""Digests the traced programs of the user's loss, optimizers, rules and codecs."""

from collections.abc import Sequence
import contextlib

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax import algorithm
from diloco_jax.algorithm import compress
from diloco_jax.algorithm import contributions
from diloco_jax.algorithm.island_rules import Merged
from diloco_jax.config.schema import RunConfig
from diloco_jax.pytrees import PyTree
from diloco_jax.runs import assembly
from diloco_jax.runs.method import methods
from diloco_jax.tasks.base import Task
from diloco_jax.training import frozen
from diloco_jax.training import sharding
from diloco_jax.training import traces
from diloco_jax.training import validation
from diloco_jax.training.sharding import MeshOptions

OPTIMIZER = 'inner.optimizer'


def abstract_key() -> jax.ShapeDtypeStruct:
  """Returns the type of a random key. A real one would compile a program."""
  key: jax.ShapeDtypeStruct = jax.eval_shape(jax.random.key, 0)
  return key


def loss(task: Task, batch: PyTree, *, train: bool = True) -> str:
  """Returns the digest of a task's loss and metrics, in training with its gradient."""
  key = abstract_key()

  def traced(
    params: PyTree, state: PyTree, batch: PyTree, key: jax.Array
  ) -> PyTree:
    if not train:
      return task.loss(params, state, batch, key, False)
    trainable, fixed = frozen.split(task, params)

    def of_trainable(own: PyTree) -> tuple[jax.Array, PyTree]:
      return task.loss(frozen.join(own, fixed), state, batch, key, True)

    weigh = getattr(task, 'microbatch_weight', lambda *_: None)
    return jax.value_and_grad(of_trainable, has_aux=True)(trainable), weigh(
      batch, key
    )

  shapes = validation.init_shapes(task, key)
  with contextlib.ExitStack() as stack:
    if getattr(task, 'places_itself', False):
      mesh = sharding.make_mesh(MeshOptions(), jax.local_devices()[:1])
      stack.enter_context(jax.sharding.use_abstract_mesh(mesh.abstract_mesh))
    return traces.digest(traced, *shapes, batch, key)


def _inner_step(run: RunConfig, task: Task) -> str:
  trainer = assembly.trainer_on(run, task, jax.local_devices()[0])
  tx = trainer.optimizer.transformation(on_island=False, is_portable=True)

  def step(
    params: PyTree,
    gradient: PyTree,
    index: jax.Array,
    x: jax.Array,
    island: jax.Array,
  ) -> PyTree:
    known = {'rate': x[0], 'index': index, 'value': x[1], 'progress': x[2]}
    state = tx.init(params)
    return state, tx.update(gradient, state, params, **known, island=island)

  shapes = trainer.param_shapes
  return traces.digest(
    step, shapes, shapes, np.int32(0), np.zeros(3, np.float32), np.int32(0)
  )


def _exchange(run: RunConfig, task: Task, setting: str) -> str:
  planned = assembly.layout(run, assembly.param_shapes(task, run.seed))
  run = planned.run
  if setting == 'sync.upload_filter':
    chosen = methods.uploads(run, planned.partition)
    return ''.join(chosen.digests) if chosen else ''

  def apply(
    x: PyTree, others: Sequence[PyTree], weights: jax.Array, island: jax.Array
  ) -> PyTree:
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
      return rule.send(x, rule.init(x, island), island), rule.receive(
        others[3], merged, rule.init(x, island), island
      )
    codec = {'sync.upload': methods.upload, 'sync.download': methods.download}[
      setting
    ](run)
    encoded, state = compress.encode_with_state(
      x, codec, compress.initial_state(x, codec, island), island
    )
    return compress.decode(encoded), encoded.arrays, state

  count = max(4, run.places if setting == 'sync.merge' else 0)
  specs = map(planned.partition.specs, range(run.sync.fragments))
  weights = np.ones(count, np.float32)
  found = [
    traces.digest(apply, x, [x] * count, weights, np.int32(0)) for x in specs
  ]
  return ' '.join(dict.fromkeys(found))


def of_setting(run: RunConfig, task: Task, setting: str) -> str:
  """Returns the digest of the optimizer, rule or codec that a setting names."""
  if setting == OPTIMIZER:
    return _inner_step(run, task)
  return _exchange(run, task, setting)
