"""The processes of a user's `jax.distributed` program become one island."""

from collections.abc import Callable
import itertools

import jax

from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import heartbeat
from diloco_jax.island.multihost import group
from diloco_jax.island.own_loop import islands
from diloco_jax.island.own_loop.arguments import Arguments
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import multihost
from diloco_jax.runs.method import layout
from diloco_jax.telemetry import logs

# How long a process waits for the others to call `connect`: if it cannot train
# without them, and if it can.
NEEDED_S, OPTIONAL_S = 600.0, 60.0
_calls = itertools.count()


def meet(
  params: PyTree,
  distributed: bool | None,
  token: str,
  timeout_s: float | None,
  on_lost: Callable[[int], None],
) -> group.Peers | group.Link:
  """Returns the same as `multihost.gather`, in a program that is running.

  Raises:
    UserError: Some processes do not take part, and this one needs them.
  """
  is_global = not all(x.is_fully_addressable for x in jax.tree.leaves(params))
  if is_global and distributed is False:
    got = 'distributed=False, with parameters on the devices of other processes'
    raise UserError([Problem('connect', got, '', '')])
  if distributed is False or jax.process_count() == 1:
    return group.ALONE
  import orbax.checkpoint as ocp  # Unlike JAX's, its barrier has a time limit.

  is_needed = is_global or distributed or jax.process_index() > 0
  wait_s = (timeout_s or NEEDED_S) if is_needed else OPTIONAL_S
  wait = logs.Wait()
  try:
    with heartbeat.repeated(
      lambda: wait.explain('the other processes to call connect'), 1.0
    ):
      ocp.multihost.get_barrier_sync_fn()(
        key=f'diloco_jax_{next(_calls)}', timeout_ms=int(1000 * wait_s)
      )
  except (RuntimeError, TimeoutError) as e:
    got = f'not all {jax.process_count()} processes within {wait_s:g} s'
    if is_needed:
      fix = (
        'call it in each; distributed=True and timeout_s let them wait longer'
      )
      raise UserError([Problem('connect', got, '', fix)]) from e
    text = f'{got} have called connect, so this one joins alone'
    logs.tell(
      logs.WARNING, f'{text}; pass distributed=False if you intend that'
    )
    return group.ALONE
  return multihost.link(multihost.meet_running(), token, on_lost)


def follow(
  link: group.Link,
  arguments: Arguments,
  params: PyTree,
  extra: PyTree,
  accept: Callable[[RunConfig], RunConfig],
) -> islands.LoopFollower:
  """Joins as process 0 orders; `accept` checks the run's configuration."""
  order = group.receive(link.orders)
  if 'error' in order:
    islands.raise_failure(order)
  placed = arguments.params
  planned = layout.layout(
    accept(serialization.from_json(order['config'])), placed.shapes
  )
  follower: islands.LoopFollower = islands.LoopFollower(
    link,
    layout.make_boundary(
      planned,
      placed.shardings,
      arguments.island_rule,
      placed,
      offloads=arguments.offload,
    ),
    params=params,
    extra=arguments.extra.shapes,
    put=lambda host: placed.from_host(host, follower.params),
    on_lost=lambda _: None,  # Its next call raises an error.
  )
  follower.attach(arguments, extra)
  follower.join()
  return follower
