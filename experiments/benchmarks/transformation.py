"""Measures what `algorithm.diloco` adds to the vmapped inner step.

  python -m experiments.benchmarks.transformation

It prints one JSON line for each number of islands and fragments.
"""

from collections.abc import Callable
import itertools
import json
import time

import jax
import jax.numpy as jnp
import optax

from diloco_jax import config as config_lib
from diloco_jax.data.samples import Lease
from diloco_jax.pytrees import PyTree
from diloco_jax.runs import assembly
from diloco_jax.tasks.base import Task
from experiments import one_program
from experiments.configs import study

BATCHES = {4: 8, 16: 2, 64: 1}  # By the number of islands.
STEPS = 48  # Two periods.


def _compiled(
  task: Task, tx: optax.GradientTransformation, islands: int
) -> tuple[Callable[[], float], float]:
  """Returns a function that times one step, and the CPU time to compile it."""
  key = jax.random.key(0)
  params, no_state = jax.jit(task.init)(key)
  params = jax.tree.map(lambda x: jnp.stack([x] * islands), params)
  rows = itertools.islice(task.batches('train', Lease(0, 1, 0, -1)), islands)
  batches = jax.tree.map(lambda *x: jnp.stack(x), *rows)
  gradient = jax.grad(lambda x, y: task.loss(x, no_state, y, key, True)[0])

  def step(carry: PyTree, batches: PyTree) -> PyTree:
    params, state = carry
    grads = jax.vmap(gradient)(params, batches)
    updates, state = tx.update(grads, state, params)
    return optax.apply_updates(params, updates), state

  def timed() -> float:
    nonlocal carry
    began = time.process_time()
    carry = jax.block_until_ready(program(carry, batches))
    return time.process_time() - began

  carry = params, jax.jit(tx.init)(params)
  began = time.process_time()
  program = jax.jit(step, donate_argnums=0).lower(carry, batches).compile()
  return timed, time.process_time() - began


def measure(islands: int) -> None:
  config, programs = study.get_config(), {}
  config.islands, config.data.batch = islands, BATCHES[islands]
  for config.sync.fragments in (1, 12):
    run = config_lib.resolve(config)
    task = assembly.make_task(run)
    tx = one_program.make_tx(run, task)
    programs[run.sync.fragments] = _compiled(task, tx, islands)
  inner = one_program.make_inner(run, task)
  alone = optax.GradientTransformation(*map(jax.vmap, inner))
  programs[0] = _compiled(task, alone, islands)
  # The programs take turns, so that other load affects them equally.
  times = [{k: x() for k, (x, _) in programs.items()} for _ in range(1 + STEPS)]
  step_ms = {k: 1000 * sum(x[k] for x in times[1:]) / STEPS for k in programs}
  for fragments in (1, 12):
    row = {
      'islands': islands,
      'fragments': fragments,
      'inner_ms': round(step_ms[0], 1),
      'ratio': round(step_ms[fragments] / step_ms[0], 3),
      'compile_s': round(programs[fragments][1], 1),
    }
    print(json.dumps(row), flush=True)


if __name__ == '__main__':
  jax.config.update('jax_enable_compilation_cache', False)
  for count in BATCHES:
    measure(count)
