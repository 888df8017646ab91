r"""Trains a config's task with `algorithm.diloco`, as one sharded JAX program.

  python experiments/one_program.py --config=experiments/configs/diloco.py \
    --workdir=runs/one_program

The same command resumes the run. See docs/transformation.md.
"""

from collections.abc import Callable, Sequence
import math
import os
import re
import sys

from absl import app
from absl import flags
import jax
import jax.numpy as jnp
from jax.sharding import Mesh
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P
from ml_collections import config_flags
import numpy as np
import optax
import orbax.checkpoint as ocp

from diloco_jax import algorithm
from diloco_jax import config as config_lib
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.data.samples import Lease
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.island import inner_optimizer
from diloco_jax.island import sharding
from diloco_jax.island import validation
from diloco_jax.launch import assembly
from diloco_jax.launch.assembly import settling
from diloco_jax.launch.corpus import held_out
from diloco_jax.launch.exchange import methods
from diloco_jax.pytrees import PyTree
from diloco_jax.tasks.base import Task

# Any other setting must have its default.
_HONORED = re.compile(
  r'seed|islands|steps|task.*|init_from|model\..*|outer\..*|data\.(?!workers|stall_s).*'
  r'|inner\.(?!accumulate|rewarm).*|mesh\.(data|fsdp|tensor|expert)|checkpoint\.(keep|base_model)'
  r'|sync\.(period|fragments|overlap|merge|adopt|alpha|upload|topk.*)'
  r'|metrics\.(final_eval_tokens|reference)'
)
# These turn off what this script lacks anyway.
_OFF = {
  'checkpoint.every_s': 0,
  'metrics.tensorboard': False,
  'metrics.eval_every_s': 0,
}


def check(run: config_lib.RunConfig, task: Task) -> None:
  """Raises UserError for each setting that needs real islands."""
  plain = config_lib.default_config()
  plain.preset = 'diloco' if run.preset == 'async_diloco' else run.preset
  defaults = schema.as_given(config_lib.resolve(plain))
  problems = [
    Problem(path, repr(x), repr(defaults[path]), 'or use `diloco-jax train`')
    for path, x in schema.as_given(run).items()
    if not _HONORED.fullmatch(path)
    and x not in (None, defaults[path], _OFF.get(path))
  ]
  state = jax.eval_shape(task.init, jax.random.key(0))[1]
  if jax.tree.leaves(state) or getattr(task, 'is_frozen', None):
    problems.append(
      Problem(
        'task', 'model state or frozen parameters', '', 'use `diloco-jax train`'
      )
    )
  if problems:
    raise UserError(problems)


def make_inner(
  run: config_lib.RunConfig, task: Task
) -> optax.GradientTransformation:
  if own := getattr(task, 'inner_optimizer', None):
    return own(run.inner)
  rates = np.float32(
    [*map(inner_optimizer.schedule(run.inner), range(run.steps))]
  )
  schedule = optax.scale_by_schedule(lambda k: jnp.take(rates, k, mode='clip'))
  return optax.chain(inner_optimizer.inner_optimizer(run.inner), schedule)


def make_tx(
  run: config_lib.RunConfig, task: Task
) -> optax.GradientTransformationExtraArgs:
  run = assembly.layout(run, assembly.param_shapes(task, run.seed)).run
  names = 'period', 'fragments', 'overlap', 'adopt', 'alpha'
  try:
    return algorithm.diloco(
      make_inner(run, task),
      methods.outer_optimizer(run),
      merge=methods.merge_rule(run),
      upload=methods.upload(run),
      **{x: getattr(run.sync, x) for x in names},
    )
  except ValueError as e:
    raise UserError([Problem('sync', str(e), '', '')]) from e


def make_mesh(run: config_lib.RunConfig, devices: Sequence[jax.Device]) -> Mesh:
  """Spreads the islands over the devices that `config.mesh` leaves."""
  fixed = math.prod(x for x in run.mesh.sizes if x > 0)
  ways = math.gcd(run.island_count, max(1, len(devices) // fixed))
  sizes = sharding.axis_sizes(run.mesh, len(devices) // ways)
  return Mesh(np.reshape(devices, (ways, *sizes)), ('island', *sharding.AXES))


def make_programs(
  run: config_lib.RunConfig,
  task: Task,
  tx: optax.GradientTransformationExtraArgs,
  mesh: Mesh,
) -> tuple[jax.stages.Wrapped, jax.stages.Wrapped]:
  """Returns the initialization and the step, to be called with the mesh set."""
  shapes, count = assembly.param_shapes(task, run.seed), run.island_count
  no_state = jax.eval_shape(task.init, jax.random.key(0))[1]
  rules = getattr(task, 'sharding_rules', dict)()
  single = sharding.fit(shapes, mesh, rules, run.island_batch, 1)

  def on_islands(tree: PyTree) -> PyTree:
    return jax.tree.map(lambda x: x.update(spec=P('island', *x.spec)), tree)

  stacked, layout = on_islands(single), assembly.layout(run, shapes).partition
  parts = [layout.take(single, p) for p in range(len(layout.sizes))]

  def placed_fragment(state: PyTree, part: PyTree) -> PyTree:
    where = on_islands({k: part[k] for k in state.shift})
    return state._replace(
      shift=jax.lax.with_sharding_constraint(state.shift, where)
    )

  def placed(params: PyTree, state: algorithm.DilocoState) -> PyTree:
    inner = sharding.like_params(state.inner, params, stacked, mesh)
    inner = jax.tree.map(
      lambda x: x.update(spec=P('island', *x.spec[1:])), inner
    )
    params, theta, inner = jax.lax.with_sharding_constraint(
      (params, state.global_params, state.inner), (stacked, single, inner)
    )
    fragments = tuple(map(placed_fragment, state.fragments, parts))
    return params, state._replace(
      global_params=theta, inner=inner, fragments=fragments
    )

  def init(params: PyTree) -> PyTree:
    params = jax.tree.map(
      lambda x: jnp.broadcast_to(x, (count, *x.shape)).astype(jnp.float32),
      params,
    )
    params = jax.lax.with_sharding_constraint(params, stacked)
    return placed(params, tx.init(params))

  def loss(params: PyTree, batch: PyTree, key: jax.Array) -> jax.Array:
    params = jax.tree.map(
      lambda x, y: x.astype(jnp.bfloat16 if run.inner.bf16 else y.dtype),
      params,
      shapes,
    )
    return task.loss(params, no_state, batch, key, True)[0]

  def step(
    carry: PyTree, batches: PyTree, key: jax.Array, **extra: PyTree
  ) -> PyTree:
    params, state = carry
    keys = jax.random.split(jax.random.fold_in(key, state.step), count)
    losses, grads = jax.vmap(jax.value_and_grad(loss), spmd_axis_name='island')(
      params, batches, keys
    )
    updates, state = tx.update(grads, state, params, value=losses, **extra)
    return placed(optax.apply_updates(params, updates), state), losses.mean()

  return jax.jit(init), jax.jit(step, donate_argnums=0)


def _restored(
  run: config_lib.RunConfig, saved: ocp.CheckpointManager, carry: PyTree
) -> PyTree:
  before = serialization.from_json(saved.metadata().custom_metadata['config'])
  changed = [*schema.differing_keys(run, before)]
  changed += [
    x
    for x in ('islands', 'island_batch')
    if getattr(run, x) != getattr(before, x)
  ]
  if changed:
    raise UserError(
      [
        Problem(
          '--workdir',
          f'a run with other {", ".join(changed)}',
          '',
          'name a new one',
        )
      ]
    )
  return saved.restore(
    saved.latest_step(), args=ocp.args.StandardRestore(carry)
  )


def evaluate(
  run: config_lib.RunConfig, task: Task, params: PyTree, parts: int = 1
) -> float:
  """Returns the held-out loss. Every process evaluates the same batches."""
  no_state = jax.eval_shape(task.init, jax.random.key(0))[1]
  loss = jax.jit(
    lambda x, y: task.loss(x, no_state, y, jax.random.key(0), False)[0]
  )
  sample = held_out.choose(task, run.metrics.final_eval_tokens, parts)
  losses, tokens = zip(
    *(
      (float(loss(params, x)), validation.batch_tokens(task, x))
      for x in sample.batches()
    ),
    strict=True,
  )
  return float(np.average(losses, weights=tokens))


def train(
  run: config_lib.RunConfig,
  saved: ocp.CheckpointManager | None = None,
  masks: Callable[[int], dict[str, np.ndarray]] = lambda _: {},
) -> tuple[PyTree, float]:
  """Returns the final global model and its held-out loss."""
  task, count = assembly.make_task(run), run.island_count
  check(run, task)
  mesh = make_mesh(run, jax.devices())
  init, step = make_programs(run, task, make_tx(run, task), mesh)
  initial, key = assembly.initial_params(run, task), jax.random.key(run.seed)
  rows = NamedSharding(mesh, P('island', *sharding.batch_sharding(mesh).spec))
  with jax.set_mesh(mesh):
    carry = init(initial)
  if saved is not None and saved.latest_step():
    carry = _restored(run, saved, carry)
  first = int(carry[1].step)
  data = [
    iter(task.batches('train', Lease(m, count, first * run.island_batch, -1)))
    for m in range(count)
  ]
  for k in range(first + 1, run.steps + 1):
    batches = [next(x) for x in data]
    tokens = np.float32([validation.batch_tokens(task, x) for x in batches])
    placed = jax.tree.map(
      lambda *x: jax.make_array_from_callback(
        (count, *x[0].shape), rows, np.stack(x).__getitem__
      ),
      *batches,
    )
    with jax.set_mesh(mesh):
      carry, loss = step(
        carry, placed, key, tokens=tokens, drain=k == run.steps, **masks(k)
      )
    if jax.default_backend() == 'cpu':  # Its collectives must not overlap.
      loss.block_until_ready()
    if k % 100 == 0:
      print(f'step {k}: training loss {float(loss):.4f}', flush=True)
    if saved is not None:
      saved.save(k, args=ocp.args.StandardSave(carry), force=k == run.steps)
  if skipped := int(carry[1].skipped.sum()):
    print(f'warning: {skipped} inner steps were not finite, and were skipped')
  with jax.set_mesh(mesh):
    theta = carry[1].global_params
    return theta, evaluate(run, task, theta, sharding.batch_parts(mesh))


def main(argv: Sequence[str]) -> int:
  args = flags.FLAGS
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments: {argv[1:]}', 2)
  if args.distributed:
    jax.distributed.initialize()
  try:
    given = config_flags.get_override_values(args['config'])
    run = settling.settled(config_lib.resolve(args.config, flags=given), None)
    check(run, assembly.make_task(run))
    folder = (
      args.workdir if '://' in args.workdir else os.path.abspath(args.workdir)
    )
    every = args.save_every if run.checkpoint.every_s else run.steps
    options = ocp.CheckpointManagerOptions(
      save_interval_steps=every, max_to_keep=run.checkpoint.keep
    )
    with ocp.CheckpointManager(
      folder, options=options, metadata={'config': serialization.to_json(run)}
    ) as saved:
      print(f'held-out loss {train(run, saved)[1]:.6f}')
  except UserError as error:
    print(error, file=sys.stderr)
    return 2
  return 0


def define_flags() -> None:
  config_flags.DEFINE_config_file('config', help_string='The config file.')
  flags.DEFINE_string('workdir', None, 'The folder or URL for checkpoints.')
  flags.DEFINE_integer('save_every', 500, 'Steps between checkpoints.', 1)
  flags.DEFINE_bool(
    'distributed', False, 'Join the other hosts of a TPU slice or Slurm job.'
  )
  flags.mark_flags_as_required(['config', 'workdir'])


if __name__ == '__main__':
  define_flags()
  app.run(main)
