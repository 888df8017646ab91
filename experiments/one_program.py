r"""Calls `diloco-jax train --config.launch.runtime=one_program`.

  python experiments/one_program.py --config=experiments/configs/diloco.py \
    --workdir=runs/one_program

Its functions expose the same program to studies that pass their own masks. They
also continue the Orbax folders of version 0.4.0. See docs/one_program.md.
"""

from collections.abc import Callable, Sequence
import contextlib
import dataclasses
import json
import os
import sys

from absl import app
from absl import flags
from etils import epath
import jax
import jax.numpy as jnp
from jax.sharding import Mesh
from ml_collections import config_flags
import numpy as np
import optax
import orbax.checkpoint as ocp

from diloco_jax import config as config_lib
from diloco_jax.bucket import reading
from diloco_jax.config import one_program
from diloco_jax.config import resume
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.migrations import script_folders
from diloco_jax.pytrees import PyTree
from diloco_jax.roles.multihost import Seat
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import settling
from diloco_jax.runs.assembly import unused_settings
from diloco_jax.runs.corpus import held_out
from diloco_jax.runtimes.one_program import command
from diloco_jax.runtimes.one_program import hosts as hosts_lib
from diloco_jax.runtimes.one_program import method
from diloco_jax.runtimes.one_program.batches import Batches
from diloco_jax.runtimes.one_program.program import Carry
from diloco_jax.runtimes.one_program.program import Program
from diloco_jax.tasks.base import Task
from diloco_jax.training import inner_optimizer
from diloco_jax.training import sharding
from diloco_jax.training import validation


def check(run: config_lib.RunConfig, task: Task) -> None:
  """Raises UserError for what the functions of this file cannot train."""
  one_program.check(run)
  state = jax.eval_shape(task.init, jax.random.key(0))[1]
  if jax.tree.leaves(state) or getattr(task, 'is_frozen', None):
    got = 'model state or frozen parameters'
    raise UserError([Problem('task', got, '', 'use `diloco-jax train`')])
  launch = dataclasses.replace(run.launch, runtime=schema.ONE_PROGRAM)
  unused_settings.warn(dataclasses.replace(run, launch=launch), task)


def make_inner(
  run: config_lib.RunConfig, task: Task
) -> optax.GradientTransformation:
  if own := getattr(task, 'inner_optimizer', None):
    return own(run.inner)
  rates = np.float32(
    [*map(inner_optimizer.schedule(run.inner), range(run.steps))]
  )
  schedule = optax.scale_by_schedule(lambda k: jnp.take(rates, k, mode='clip'))
  return optax.chain(
    inner_optimizer.inner_optimizer(run.inner, run.sync.tensors), schedule
  )


def make_tx(
  run: config_lib.RunConfig, task: Task
) -> optax.GradientTransformationExtraArgs:
  run = assembly.layout(run, assembly.param_shapes(task, run.seed)).run
  made = method.make(run, make_inner(run, task), measures=False)
  return optax.GradientTransformationExtraArgs(made.init, made.update)


def make_mesh(run: config_lib.RunConfig, devices: Sequence[jax.Device]) -> Mesh:
  """Spreads the islands over the devices that `config.mesh` leaves."""
  return sharding.make_program_mesh(run.mesh, run.island_count, devices)


def make_programs(
  run: config_lib.RunConfig,
  task: Task,
  tx: optax.GradientTransformationExtraArgs,
  mesh: Mesh,
) -> tuple[jax.stages.Wrapped, jax.stages.Wrapped]:
  """Returns the initialization and the step of `(params, state)`."""
  return _jitted(Program(run, task, mesh, tx=tx), tx)


def _jitted(
  program: Program, tx: optax.GradientTransformationExtraArgs
) -> tuple[jax.stages.Wrapped, jax.stages.Wrapped]:
  """Unlike `Program.step`, this step decides on the devices whether a merge is due."""
  no_state, run = program.shapes.model_state, program.run
  equal = np.ones((run.island_count, run.inner.accumulate), np.float32)

  def step(
    carry: PyTree,
    batches: PyTree,
    key: jax.Array,
    counts: PyTree = equal,
    **extra: PyTree,
  ) -> PyTree:
    params, before = carry

    def update(grads: PyTree, losses: jax.Array) -> tuple[PyTree, PyTree]:
      updates, state = tx.update(grads, before, params, value=losses, **extra)
      return optax.apply_updates(params, updates), state

    after, losses, _ = program.train(
      update, Carry(params, before, no_state), None, batches, counts, key
    )
    return (after.params, after.state), losses.mean()

  return jax.jit(lambda params: program.start(params, no_state)[:2]), jax.jit(
    step, donate_argnums=0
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


def _as_saved(
  run: config_lib.RunConfig, saved: ocp.CheckpointManager
) -> config_lib.RunConfig:
  """Returns the config for Orbax checkpoints, whose copies never follow merges."""
  if saved.latest_step():
    text = saved.metadata().custom_metadata['config']
    before = serialization.from_stored(json.loads(text))
    run = resume.continued(run, before)
    changed = [*schema.differing_keys(run, before)]
    changed += [
      x
      for x in ('islands', 'island_batch')
      if getattr(run, x) != getattr(before, x)
    ]
    if changed:
      got = f'a run with other {", ".join(changed)}'
      raise UserError([Problem('--workdir', got, '', 'name a new one')])
    if run.data.path != before.data.path:
      print(f'warning: the data has changed from {before.data.path!r}')
  return dataclasses.replace(
    run, inner=dataclasses.replace(run.inner, relative_state=False)
  )


def _print_loss(step: int, losses: PyTree) -> None:
  if step % 100 == 0:
    print(f'step {step}: training loss {np.mean(losses):.4f}', flush=True)


def train(
  run: config_lib.RunConfig,
  saved: ocp.CheckpointManager | None = None,
  masks: Callable[[int], dict[str, np.ndarray]] = lambda _: {},
) -> tuple[PyTree, float]:
  """Returns the final global model and its held-out loss, without a run directory."""
  run = run if saved is None else _as_saved(run, saved)
  task, mesh = assembly.make_task(run), make_mesh(run, jax.devices())
  check(run, task)
  tx = make_tx(run, task)
  program = Program(run, task, mesh, tx=tx)
  program.expect(assembly.first_batch(task))
  init, step = _jitted(program, tx)
  carry, key = (
    init(assembly.initial_params(run, task)),
    jax.random.key(run.seed),
  )
  if saved is not None and saved.latest_step():
    carry = saved.restore(
      saved.latest_step(), args=ocp.args.StandardRestore(carry)
    )
  first = int(carry[1].step)
  links = hosts_lib.connect(hosts_lib.meet(Seat(0, 1, '')))
  with (
    contextlib.closing(hosts_lib.Hosts(links)) as hosts,
    contextlib.closing(Batches(program, first)) as data,
  ):
    for k in range(first + 1, run.steps + 1):
      batches, tokens = data.take()
      counts = data.total(hosts.gather(tokens))
      carry, loss = step(
        carry,
        batches,
        key,
        counts,
        tokens=counts.sum(1),
        drain=k == run.steps,
        **masks(k),
      )
      if jax.default_backend() == 'cpu':  # Its collectives must not overlap.
        loss.block_until_ready()
      _print_loss(k, loss)
      if saved is not None:
        saved.save(k, args=ocp.args.StandardSave(carry), force=k == run.steps)
  if skipped := int(carry[1].skipped.sum()):
    print(f'warning: {skipped} inner steps were not finite, and were skipped')
  theta = program.model(Carry(*carry, None))
  with jax.set_mesh(mesh):
    return theta, evaluate(run, task, theta, sharding.batch_parts(mesh))


def _train_by_flags(args: flags.FlagValues) -> int:
  args.config.launch.runtime = schema.ONE_PROGRAM
  given = config_flags.get_override_values(args['config'])
  folder = (
    args.workdir if '://' in args.workdir else os.path.abspath(args.workdir)
  )
  path = epath.Path(folder)
  metadata = path / script_folders.metadata(RunDir())
  if metadata.exists() and ocp.utils.checkpoint_steps(path):
    run = settling.settled(config_lib.resolve(args.config, flags=given), None)
    options = ocp.CheckpointManagerOptions(
      save_interval_steps=args.save_every, max_to_keep=run.checkpoint.keep
    )
    with ocp.CheckpointManager(folder, options=options) as saved:
      print(f'held-out loss {train(run, saved)[1]:.6f}')
    return 0
  saves = args['save_every'].present or args.config.checkpoint.every_s != 0
  code = command.train(
    lambda local: config_lib.resolve(args.config, flags=given, workdir=local),
    folder,
    Seat(0, args.config.mesh.processes, ''),
    save_every=args.save_every if saves else sys.maxsize,
    on_step=_print_loss,
  )
  if code == 0 and jax.process_index() == 0:
    summary = RunDir(reading.local(folder, reading.RECORDS)).summary
    loss = json.loads(summary.read_bytes())['eval_loss']
    print(f'held-out loss {np.float64(loss):.6f}')
  return code


def main(argv: Sequence[str]) -> int:
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments: {argv[1:]}', 2)
  if flags.FLAGS.distributed:
    jax.distributed.initialize()
  try:
    return _train_by_flags(flags.FLAGS)
  except UserError as error:
    print(error, file=sys.stderr)
    return 2


def define_flags() -> None:
  config_flags.DEFINE_config_file('config', help_string='The config file.')
  flags.DEFINE_string('workdir', None, 'The run directory or its URL.')
  flags.DEFINE_integer('save_every', 500, 'Steps between checkpoints.', 1)
  flags.DEFINE_bool(
    'distributed', False, 'Join the other hosts of a TPU slice or Slurm job.'
  )
  flags.mark_flags_as_required(['config', 'workdir'])


if __name__ == '__main__':
  define_flags()
  app.run(main)
