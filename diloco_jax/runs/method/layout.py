"""Divides a model into the fragments that a run exchanges.

This needs no task, so that `connect` imports neither models nor data loaders.
"""

import dataclasses
from typing import NamedTuple

import jax

from diloco_jax import algorithm as A
from diloco_jax import config as config_lib
from diloco_jax.algorithm import exchange
from diloco_jax.config.schema import RunConfig
from diloco_jax.host import allocator
from diloco_jax.island.exchange import programs
from diloco_jax.island.exchange.boundary import Boundary
from diloco_jax.island.exchange.boundary import Loop
from diloco_jax.island.exchange.owner import Exchange
from diloco_jax.island.multihost import group
from diloco_jax.protocol.settings import Settings
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.method import methods
from diloco_jax.training import sharding
from diloco_jax.training import validation


class Layout(NamedTuple):
  """The fragments of one model under one configuration."""

  run: RunConfig  # with the number of fragments settled
  partition: A.Partition
  settings: Settings
  messages: tuple[str, ...]  # about what was changed


def layout(run: RunConfig, param_shapes: PyTree) -> Layout:
  """Fragments and protocol settings, from shapes alone.

  Raises:
    UserError: The fragments do not fit the model.
  """
  validation.check_tensors(param_shapes, run.sync.tensors)
  most = A.fragments_max(param_shapes, **run.sync.partitioning)
  run, messages = config_lib.resolve_layout(run, most)
  partition = A.partition(
    param_shapes, run.sync.fragments, **run.sync.partitioning
  )
  settings = config_lib.protocol_settings(
    run, partition.sizes, partition.fingerprint
  )
  return Layout(run, partition, settings, messages)


def with_parts(planned: Layout) -> Layout:
  """Returns the syncer's layout, which knows if islands upload different parts."""
  uploads = methods.uploads(planned.run, planned.partition)
  masks = (x for own in uploads.masks for x in own.values()) if uploads else ()
  if all((x == x[0]).all() for x in masks):
    return planned
  parts = planned.run.filter_parts
  return planned._replace(
    settings=dataclasses.replace(planned.settings, parts=parts)
  )


def design(
  run: RunConfig,
  partition: A.Partition,
  island_rule: A.IslandRule | None = None,
) -> programs.Design:
  """Returns the run's rule and codecs. `island_rule` replaces the config's."""
  sync = run.sync
  arithmetic = exchange.Arithmetic(
    sync.adopt,
    sync.alpha,
    methods.upload(run),
    sync.error_decay if sync.error_feedback else None,
    methods.island_rule(run) if island_rule is None else island_rule,
    run.starting_islands,
  )
  uploads = methods.uploads(run, partition)
  return programs.Design(arithmetic, methods.download(run), uploads=uploads)


def make_boundary(
  planned: Layout,
  shardings: PyTree,
  island_rule: A.IslandRule | None = None,
  loop: Loop | None = None,
  *,
  offloads: bool = False,
) -> Boundary:
  """Returns what each process of an island runs at step boundaries.

  Args:
    planned: The run's layout.
    shardings: Those of the parameters.
    island_rule: Replaces the config's.
    loop: Converts the parameters of a user's loop.
    offloads: Whether the anchors should leave devices that have pinned host memory.

  Raises:
    UserError: `mesh.offload` is set, and the devices do not have that memory.
  """
  run, devices = planned.run, jax.tree.leaves(shardings)[0].device_set
  if run.mesh.offload:
    sharding.check_offload(devices)
  return Boundary(
    planned.partition,
    design(run, planned.partition, island_rule),
    shardings,
    offloads=run.mesh.offload
    or (offloads and sharding.has_own_memory(devices)),
    loop=loop,
  )


def make_fragments(
  planned: Layout,
  boundary: Boundary | None = None,
  peers: group.Peers = group.ALONE,
) -> Exchange:
  """Returns an island's exchange, or without a boundary an evaluator's."""
  allocator.configure(sum(planned.partition.sizes))
  download = methods.download(planned.run)
  return Exchange(planned.partition, download, boundary, peers)
