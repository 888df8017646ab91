"""The memory that an outer optimizer needs for its rows, one for each island index."""

import jax

from diloco_jax import algorithm
from diloco_jax.algorithm import contributions
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.host import host_memory
from diloco_jax.host import per_run
from diloco_jax.runs.method import methods


def _read(run: RunConfig, partition: algorithm.Partition) -> frozenset[str]:
  if run.is_one_program or not extensions.is_path(run.outer.rule):
    return frozenset()
  specs = list(map(partition.specs, range(len(partition.sizes))))

  def read() -> frozenset[str]:
    tx, rows = methods.outer_optimizer(run), run.island_rows
    return frozenset(
      x for y in specs for x in contributions.fields_read(tx, y, rows)
    )

  return per_run.once(('read', run, repr(specs)), read)


def reads_progress(run: RunConfig, partition: algorithm.Partition) -> bool:
  return 'progress' in _read(run, partition)


def stacked_bytes(run: RunConfig, partition: algorithm.Partition) -> int:
  """Returns the size of `contributions.deltas` on all shards, if they are read."""
  if 'deltas' not in _read(run, partition):
    return 0
  return 4 * run.island_rows * max(partition.sizes) * run.sync.shards


def check(run: RunConfig, partition: algorithm.Partition) -> None:
  """Raises UserError if a syncer here cannot give the optimizer what it reads."""
  # With Ray, the syncer may be on another host.
  if _read(run, partition) <= {'progress'} or run.launch.ray_address:
    return
  tx, rows = methods.outer_optimizer(run), run.island_rows
  states = [
    jax.eval_shape(tx.init, partition.specs(p))
    for p in range(len(partition.sizes))
  ]
  size = stacked_bytes(run, partition) + sum(
    x.size * x.dtype.itemsize
    for x in jax.tree.leaves(states)
    if rows in x.shape
  )
  if size > (memory := host_memory.total_bytes()):
    fix = 'lower islands'
    if rows > run.islands:
      fix = f'set sync.islands_max to the islands that you need, such as {run.islands}'
    got = f'{size / 1e9:,.1f} GB for the rows of {rows} island indices'
    expected = f"at most this machine's {memory / 1e9:,.1f} GB"
    raise UserError([Problem('the outer optimizer', got, expected, fix)])
