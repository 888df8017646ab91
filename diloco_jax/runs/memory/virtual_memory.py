"""How a run in virtual time uses the devices of one machine, and their memory.

The devices form *groups*, each as large as an island's mesh, and an arriving island
gets the group with the fewest islands. The first device is the fullest, because it
also merges.
"""

from collections.abc import Sequence
import itertools
import math
from typing import NamedTuple

import jax

from diloco_jax import algorithm as A
from diloco_jax.chaos import trace
from diloco_jax.config import overrides
from diloco_jax.config.schema import RunConfig
from diloco_jax.protocol.settings import EACH
from diloco_jax.runs.memory import exchange_memory
from diloco_jax.runs.method import methods
from diloco_jax.runs.method import outer_rows
from diloco_jax.runs.method.layout import Layout
from diloco_jax.syncer import device_merge
from diloco_jax.training import sharding
from diloco_jax.training.sharding import whole_bytes
from diloco_jax.training.trainer import Trainer

Parts = dict[str, int]  # Bytes by purpose.

TOO_LARGE = 'it does not fit on the devices beside the islands'
MERGE = 'only while a merge runs'
_GLOBAL = 'the global model and its outer state'
_SUMS = 3  # A merge keeps this many sums, each as large as its fragment.


class Placement(NamedTuple):
  """What computes on the devices, in place of the host.

  Attributes:
    has_exchange: Whether anchors, residuals and messages stay on the devices.
    has_syncer: Whether the first device merges.
    reason: Why the exchange uses the host, if it does.
  """

  has_exchange: bool = True
  has_syncer: bool = True
  reason: str = ''


class Machine(NamedTuple):
  """What a whole run holds on its machine."""

  groups: int
  placement: Placement
  first_device: Parts
  host: Parts
  checkpoint_bytes: int = 0


def groups(run: RunConfig, devices: int) -> tuple[int, int]:
  """Returns the devices that an island's mesh and batch can use, and the groups."""
  sizes = run.mesh.sizes
  fixed = math.prod(x for x in sizes if x > 0)
  rest = max(1, devices // fixed) if -1 in sizes else 1
  if run.mesh.tensor > 0:  # The other axes divide the batch.
    parts = run.inner.accumulate * fixed // run.mesh.tensor
    rest = math.gcd(rest, run.island_batch // parts)
  each = max(1, min(devices, fixed * rest))
  return each, max(1, devices // each)


def _stays(run: RunConfig) -> Sequence[trace.Stay]:
  if not run.follows_trace:
    return [trace.Stay(0.0, math.inf, k) for k in range(run.island_count)]
  return trace.load(run.chaos, run.chaos_speedup, run.places)


def islands(run: RunConfig, groups: int = 1) -> int:
  """Returns the most islands that train at one time on one of these groups."""
  changes = sorted(
    change for x in _stays(run) for change in ((x.begin, 1), (x.end, -1))
  )
  most = max(itertools.accumulate(x for _, x in changes), default=0)
  return math.ceil(most / groups)


def in_flight(run: RunConfig) -> int:
  """Returns the rounds to which an island has contributed at one time."""
  return int(min(max(1, run.sync.overlap), run.sync.fragments))


def _syncer(planned: Layout, count: int, *, is_resident: bool) -> Parts:
  run, partition = planned.run, planned.partition
  every = [partition.specs(p) for p in range(len(partition.sizes))]
  tx, largest = methods.outer_optimizer(run), max(partition.sizes)
  wire = 4 * largest
  if is_resident and not run.sync.upload_filter:  # That decodes them all.
    count = min(count, device_merge.stack_rows(largest))
    fragment = partition.sizes.index(largest)
    wire = methods.wire_bytes(partition, fragment, methods.upload(run))
  outer = [jax.eval_shape(tx.init, x) for x in every]
  stacked = outer_rows.stacked_bytes(run, partition)
  return {
    _GLOBAL: whole_bytes(every) + whole_bytes(outer),
    'gathered contributions': count * wire + stacked,
    MERGE: 4 * largest * (count * is_resident + _SUMS),
  }


def _download_share(planned: Layout) -> float:
  """Returns the share of a period in which an island downloads the model."""
  run, partition = planned.run, planned.partition
  bits = 8 * sum(
    methods.wire_bytes(partition, p, methods.download(run))
    for p in range(len(partition.sizes))
  )
  shares = []
  for k in range(run.island_count):
    own = overrides.of_island(run, k).launch
    rates = own.bandwidth_mbps, own.syncer_mbps / islands(run)
    mbps = min(filter(None, rates), default=math.inf)
    period_s = run.sync.period * (own.step_floor_ms / 1000 or 1) / own.speed
    shares.append(min(1, bits / 1e6 / mbps / period_s))
  return sum(shares) / len(shares)


def _exchange(planned: Layout, trainer: Trainer, sharing: int) -> Parts:
  run, partition = planned.run, planned.partition
  fragments = range(len(partition.sizes))
  model = sharding.device_bytes(trainer.carry[0])
  largest = max(
    sharding.device_bytes(partition.take(trainer.carry[0], p))
    for p in fragments
  )
  wire = max(
    methods.wire_bytes(partition, p, methods.upload(run)) for p in fragments
  )
  rounds = in_flight(run)
  # Islands that merge one by one hold different versions.
  anchors = sharing * model if run.sync.mode == EACH else model
  found = {
    'anchors': anchors + rounds * largest,
    "the islands' contributions": sharing * rounds * wire,
  }
  if run.sync.mode == EACH:
    waiting = sharing * _download_share(planned)
    found['broadcasts on their way'] = round(waiting * model)
  if trainer.mesh.size > 1:
    found['the newest broadcasts'] = 4 * sum(partition.sizes)
  sizes = exchange_memory.of(
    run, partition, trainer.carry[0], is_simulated=True
  )
  kept = sizes.states + rounds * sizes.capture
  found['the states of rules and codecs'] = sharing * kept
  return found


def first_device(
  planned: Layout, trainer: Trainer, devices: int, placement: Placement
) -> Parts:
  """Returns what the fullest device holds, besides the temporary memory of a step."""
  run = planned.run
  count = islands(run)
  sharing = islands(run, groups(run, devices)[1])
  params, *state = map(sharding.device_bytes, trainer.carry)
  found = {
    f'parameters of {sharing} of the {count} islands': sharing * params,
    'their optimizer and model states': sharing * sum(state),
    'frozen parameters': sharding.device_bytes(trainer.frozen_shapes),
  }
  if placement.has_exchange:
    found |= _exchange(planned, trainer, sharing)
  else:
    sizes = exchange_memory.of(run, planned.partition, trainer.carry[0])
    found['exchange'] = (
      sharing * in_flight(run) * sizes.message + sizes.adoption
    )
  if placement.has_syncer:
    found |= _syncer(planned, count, is_resident=placement.has_exchange)
  return {k: x for k, x in found.items() if x}


def peak(parts: Parts, temporary_bytes: int) -> int:
  """Returns the most that the first device holds. Steps and merges take turns."""
  return sum(parts.values()) + max(0, temporary_bytes - parts.get(MERGE, 0))


def host(planned: Layout, placement: Placement) -> Parts:
  """Returns what the host holds, apart from saving and from planned crashes."""
  count, model = islands(planned.run), 4 * sum(planned.partition.sizes)
  found = {'the initial and the exported model': 2 * model}
  if not placement.has_exchange:
    states = exchange_memory.saved_bytes(planned.run, planned.partition)
    found['anchors and messages'] = count * (2 * model + states)
  if not placement.has_syncer:
    found |= _syncer(planned, count, is_resident=False)
  return found


def checkpoint_bytes(planned: Layout, trainer: Trainer) -> int:
  """Returns the size of a checkpoint while the most islands train."""
  run, partition = planned.run, planned.partition
  count, model = islands(run), 4 * sum(partition.sizes)
  each = whole_bytes(trainer.carry) + exchange_memory.saved_bytes(
    run, partition
  )
  anchors = count * model if run.sync.mode == EACH else model
  syncer = _syncer(planned, count, is_resident=False)[_GLOBAL]
  sent = A.quantizes(methods.download(run)) * model
  return count * each + anchors + syncer + sent


def place(
  planned: Layout,
  trainer: Trainer,
  devices: int,
  temporary_bytes: int,
  limit: int,
) -> Placement:
  """Returns the fastest placement that fits into `limit`, which is 0 if unknown."""
  reason = 'mesh.offload keeps the anchors there' * planned.run.mesh.offload
  candidates = [] if reason else [Placement()]
  candidates.append(Placement(False, True, reason or TOO_LARGE))
  for placement in candidates:
    parts = first_device(planned, trainer, devices, placement)
    if not 0 < limit < peak(parts, temporary_bytes):
      return placement
  return Placement(False, False, reason or TOO_LARGE)


def machine(
  planned: Layout,
  trainer: Trainer,
  devices: int,
  temporary_bytes: int,
  limit: int,
) -> Machine:
  """Takes the arguments of `place`."""
  placement = place(planned, trainer, devices, temporary_bytes, limit)
  return Machine(
    min(groups(planned.run, devices)[1], islands(planned.run)),
    placement,
    first_device(planned, trainer, devices, placement),
    host(planned, placement),
    checkpoint_bytes(planned, trainer),
  )


def fitting_mesh(
  planned: Layout,
  trainer: Trainer,
  devices: int,
  temporary_bytes: int,
  limit: int,
) -> str:
  """Returns the flags of a mesh with which the islands would fit, or ''."""
  run = planned.run
  params, held = whole_bytes(trainer.carry[0]), whole_bytes(trainer.carry)
  share = max(planned.partition.sizes) / sum(planned.partition.sizes)
  held += round(2 * in_flight(run) * share * params)
  gradient = sharding.device_bytes(trainer.carry[0])
  activations = max(0, temporary_bytes - gradient)
  activations *= sharding.batch_parts(trainer.mesh)
  shared = params + activations + whole_bytes(trainer.frozen_shapes)
  rows = run.island_batch // run.inner.accumulate
  for size in (k for k in range(1, devices + 1) if not devices % k + rows % k):
    sharing = islands(run, devices // size)
    is_new = (trainer.mesh.shape['fsdp'], trainer.mesh.size) != (size, size)
    if is_new and (sharing * held + shared) / size <= limit:
      others = (
        f'mesh.{x}=1' for x in ('tensor', 'expert') if trainer.mesh.shape[x] > 1
      )
      return ' and '.join(['mesh.data=1', f'mesh.fsdp={size}', *others])
  return ''
