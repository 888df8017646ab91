"""Divides a model into the fragments that a run exchanges.

This needs no task, so that `connect` imports neither models nor data loaders.
"""

from typing import NamedTuple

import jax

from diloco_jax import algorithm as A
from diloco_jax import config as config_lib
from diloco_jax.algorithm import compress
from diloco_jax.config.schema import RunConfig
from diloco_jax.host import allocator
from diloco_jax.island.exchange import device_codec
from diloco_jax.island.exchange.by_rule import ByRule
from diloco_jax.island.exchange.device_ops import Boundary
from diloco_jax.island.exchange.on_shards import OnShards
from diloco_jax.island.exchange.owner import Exchange
from diloco_jax.island.exchange.plain import Plain
from diloco_jax.island.exchange.rule_boundary import RuleBoundary
from diloco_jax.island.multihost import group
from diloco_jax.protocol.settings import OVERWRITE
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


def codes_on_devices(run: RunConfig, shardings: PyTree) -> bool:
  """Returns whether an island's devices encode and adopt their own shards."""
  upload, sync = methods.upload(run), run.sync
  if sync.island_rule:
    return False
  # The devices keep no codec state, and only the plainest kind of residual.
  is_plain = sync.adopt == OVERWRITE and sync.error_decay == 1
  if compress.has_state(upload) or (sync.error_feedback and not is_plain):
    return False
  return device_codec.applies(shardings, upload, methods.download(run))


def make_boundary(
  planned: Layout, shardings: PyTree, island_rule: A.IslandRule | None = None
) -> Boundary:
  """Returns what each process of an island runs at step boundaries."""
  run = planned.run
  upload, download = methods.upload(run), methods.download(run)
  shared = planned.partition, run.sync.alpha, shardings, run.mesh.offload
  if rule := methods.checked_rule(run, island_rule):
    return RuleBoundary(*shared, rule=rule)
  if not codes_on_devices(run, shardings):
    return Boundary(*shared)
  return device_codec.DeviceCodec(
    *shared,
    upload=upload,
    download=download,
    error_feedback=run.sync.error_feedback,
  )


def make_fragments(
  planned: Layout,
  shardings: PyTree = None,
  peers: group.Peers = group.ALONE,
  island_rule: A.IslandRule | None = None,
  boundary: Boundary | None = None,
) -> Exchange:
  """An island's anchors, or an evaluator's, which has no shardings.

  Islands on one thread may share the `boundary` of an island rule, which has no state.

  Raises:
    UserError: its devices do not have the memory that is asked for.
  """
  allocator.configure(sum(planned.partition.sizes))
  sync = planned.run.sync
  offload = planned.run.mesh.offload and shardings is not None
  if offload:
    sharding.check_offload(jax.tree.leaves(shardings)[0].device_set)
  partition = planned.partition
  codecs = methods.upload(planned.run), methods.download(planned.run)
  if shardings is not None:
    boundary = boundary or make_boundary(planned, shardings, island_rule)
    if isinstance(boundary, RuleBoundary):
      return Exchange(partition, ByRule(partition, boundary, *codecs, peers))
    if isinstance(boundary, device_codec.DeviceCodec):
      return Exchange(partition, OnShards(boundary, peers))
  boundary = Boundary(partition, sync.alpha, shardings, offload)
  plain = Plain(
    partition, boundary, *codecs, peers, sync.error_feedback, sync.error_decay
  )
  return Exchange(partition, plain)
