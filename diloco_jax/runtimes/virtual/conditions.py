"""The links and faults that a configuration gives a run in virtual time."""

from collections.abc import Sequence
import dataclasses
import math
import sys

from diloco_jax import algorithm
from diloco_jax.chaos import plan
from diloco_jax.chaos import real
from diloco_jax.chaos import trace
from diloco_jax.config import overrides
from diloco_jax.config import presets
from diloco_jax.config.schema import LaunchOptions
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import schedule
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus.island_data import IslandData
from diloco_jax.runs.method import methods
from diloco_jax.runs.method.layout import Layout
from diloco_jax.runtimes.virtual import rigid_job
from diloco_jax.runtimes.virtual.engine.compute import ComputeSettings
from diloco_jax.runtimes.virtual.engine.network import LinkSpeed
from diloco_jax.runtimes.virtual.engine.network import NetworkSettings
from diloco_jax.runtimes.virtual.engine.scenario import QUIET_S
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs

STEP_S = 1.0  # of virtual time, where the configuration gives no floor
# The faults of a plan that virtual time can simulate.
KINDS = (
  plan.CRASH_ISLAND, plan.CRASH_SYNCER, plan.LEAVE, plan.PAUSE, plan.STRAGGLER,
  plan.PARTITION, plan.JOIN_LATE,
)  # fmt: skip
_HARMLESS = (plan.PAUSE, plan.STRAGGLER, plan.PARTITION, plan.JOIN_LATE)
_VALUE_BYTES = 4  # The simulator measures sizes in float32 values.
_PER_MBIT = 1e6 / 8 / _VALUE_BYTES


def faults(run: RunConfig, *, warns: bool = True) -> tuple[plan.Fault, ...]:
  """Returns the faults of the plan in `chaos`.

  Raises:
    UserError: The plan cannot be read, or has faults that are not simulated.
  """
  if not run.chaos or run.follows_trace:
    return ()
  places = sys.maxsize if run.is_rigid else run.places  # It ignores spare ones.
  loaded = real.load(run.chaos, run.islands, run.seed, virtual_places=places)
  others = [x.kind for x in loaded.faults if x.kind not in KINDS]
  if others or loaded.crashes:
    got = f'{run.chaos}: {others[0] if others else "crashes"} in virtual time'
    raise UserError([Problem('chaos', got, ', '.join(KINDS), '')])
  if warns and loaded.criteria != real.Criteria():
    logs.tell(logs.WARNING, "a plan's criteria are not judged in virtual time")
  found = [_simulated(x) for x in loaded.faults]
  if run.preset != presets.DATA_PARALLEL:
    return tuple(found)
  if run.is_rigid:
    return tuple(x for x in found if 0 <= x.target < run.islands)
  # Whatever stops one worker stops the whole program, which needs no syncer.
  return tuple(
    x._replace(
      target=0, kind=plan.PAUSE if x.kind == plan.PARTITION else x.kind
    )
    for x in found
    if x.target != plan.SYNCER
  )


def pool(run: RunConfig) -> tuple[trace.Stay, ...]:
  """Returns when each island has a machine, if `chaos` is a trace."""
  if not run.follows_trace:
    return ()
  return trace.load(
    run.chaos,
    run.chaos_speedup,
    run.places,
    indexes_names=run.migrated.indexes_names,
    parts=run.filter_parts if run.migrated.fills_parts else 0,
  )


def _simulated(fault: plan.Fault) -> plan.Fault:
  if fault.kind == plan.JOIN_LATE:
    return fault._replace(at=0.0, lasts=fault.at + fault.lasts)
  if fault.kind in (plan.CRASH_ISLAND, plan.LEAVE):
    return fault._replace(how=fault.how or 'checkpoint')
  return fault


def _link(launch: LaunchOptions, default_s: float) -> LinkSpeed:
  return LinkSpeed(
    latency_s=launch.latency_ms / 1000 or default_s,
    up=(launch.uplink_mbps or launch.bandwidth_mbps) * _PER_MBIT,
    down=launch.bandwidth_mbps * _PER_MBIT,
  )


def _ratio(
  partition: algorithm.Partition, codec: str | algorithm.Codec
) -> float:
  """Returns the size of an encoded model relative to float32."""
  fragments = range(len(partition.sizes))
  size = sum(methods.wire_bytes(partition, p, codec) for p in fragments)
  return size / (_VALUE_BYTES * sum(partition.sizes))


def _scale(
  run: RunConfig, partition: algorithm.Partition, codec: str | algorithm.Codec
) -> float:
  """Returns the factor of a stand-in's messages, and otherwise 1."""
  if not run.launch.stand_in_for:
    return 1.0
  from diloco_jax.planner import stand_in

  return stand_in.scale(run, partition, codec)


def _parameters(planned: Layout) -> int:
  """Returns the size of the model that the links carry."""
  scale = _scale(planned.run, planned.partition, 'f32')
  return round(scale * sum(planned.partition.sizes))


def applied(calm: Scenario, planned: Layout) -> Scenario:
  """Returns a scenario with the run's codecs and links."""
  run, partition = planned.run, planned.partition
  network = dataclasses.replace(
    calm.network,
    upload_ratio=_ratio(partition, methods.upload(run)),
    download_ratio=_ratio(partition, methods.download(run)),
    whole_ratio=0.5 if run.sync.download == 'bf16' else 1.0,
    upload_scale=_scale(run, partition, methods.upload(run)),
    scale=_scale(run, partition, methods.download(run)),
  )
  if run.sync.upload_filter:
    sizes = methods.upload_bytes(run, partition)
    values = tuple(tuple(x / _VALUE_BYTES for x in own) for own in sizes)
    network = dataclasses.replace(network, upload_sizes=values)
  compute = calm.compute
  own = [overrides.of_island(run, k).launch for k in range(run.places)]
  if run.preset == presets.DATA_PARALLEL:
    links = [_link(own[0], 0.0)] * run.islands
    step_s = rigid_job.step_s(
      compute.step_s, links, _parameters(planned), run.launch.all_reduce
    )
    compute = dataclasses.replace(compute, step_s=step_s)
  else:
    links = [_link(x, network.latency_s) for x in own]
    common = _link(run.launch, network.latency_s)
    plain = common._replace(up=common.down)
    network = dataclasses.replace(
      network,
      latency_s=common.latency_s,
      bandwidth=common.down,
      queued=any(x.up for x in links) or run.launch.syncer_mbps > 0,
      syncer_bandwidth=run.launch.syncer_mbps * _PER_MBIT,
      links=tuple(links) if set(links) != {plain} else (),
    )
  return dataclasses.replace(calm, network=network, compute=compute)


def as_rigid_job(
  scenario: Scenario, planned: Layout, compute_s: Sequence[float]
) -> Scenario:
  """Combines the workers' faults, links and seconds per step into those of a job."""
  run, size = planned.run, _parameters(planned)
  links = [
    _link(overrides.of_island(run, k).launch, 0.0) for k in range(run.islands)
  ]

  def step_s(slowest_s: float) -> float:
    return rigid_job.step_s(slowest_s, links, size, run.launch.all_reduce)

  slowdowns = tuple(
    (x.at, x.at + x.lasts, step_s(x.count * compute_s[x.target]))
    for x in scenario.faults
    if x.kind == plan.STRAGGLER
  )
  compute = dataclasses.replace(
    scenario.compute,
    step_s=step_s(max(compute_s)),
    speeds=(1.0,),
    slowdowns=slowdowns,
  )
  # The first checkpoint is complete before the first model is published.
  saving_s = min(scenario.disk.checkpoint_s, compute.step_s)
  return dataclasses.replace(
    scenario,
    compute=compute,
    disk=dataclasses.replace(scenario.disk, checkpoint_s=saving_s),
    faults=rigid_job.outages(scenario.faults),
  )


def step_s_of(run: RunConfig) -> float:
  """Returns the simulated time of a step, without `launch.speed`."""
  if run.launch.stand_in_for and not run.launch.step_floor_ms:
    from diloco_jax.planner import stand_in

    return stand_in.step_s(run)
  return run.launch.step_floor_ms / 1000 or STEP_S


def scenario_of(planned: assembly.Layout) -> Scenario:
  """A calm world: equal islands, fast links, no faults."""
  run = planned.run
  step_s = step_s_of(run)
  count = run.places if run.follows_trace else run.island_count
  own = [overrides.of_island(run, k) for k in range(count)]
  return Scenario(
    seed=run.seed,
    settings=planned.settings,
    compute=ComputeSettings(
      step_s=step_s,
      speeds=tuple(x.launch.speed * (step_s / step_s_of(x)) for x in own),
      encode_s=0.01 * step_s,
      merge_s=0.01 * step_s,
      lengthens_steps=bool(run.launch.stand_in_for),
    ),
    network=NetworkSettings(latency_s=0.01 * step_s),
  )


def configured(
  planned: assembly.Layout,
  task: Task,
  planned_faults: tuple[plan.Fault, ...],
  state_size: m.StateSize,
) -> Scenario:
  """Returns the world that the configuration describes."""
  run = planned.run
  islands = assembly.island_tasks(run, task)
  islands += [(run, task)] * (run.places - len(islands))
  distinct = {(x.data, x.given): (x, own) for x, own in islands}
  by_data = {key: IslandData(*x) for key, x in distinct.items()}
  records = [by_data[x.data, x.given] for x, _ in islands]
  scenario = applied(scenario_of(planned), planned)
  borrows = any(x.borrows for x in records)
  network = dataclasses.replace(
    scenario.network,
    state_ratio=state_size.whole / sum(planned.partition.sizes),
    model_state_size=state_size.essential,
  )
  scenario = dataclasses.replace(
    scenario,
    network=network,
    makes_start=assembly.makes_start(planned),
    borrows=borrows,
    own_data=tuple(
      k for k, x in enumerate(records) if borrows and not x.borrows
    ),
    data=tuple(x.data for x in records),
    sources=tuple(x.sources for x in records),
    source_keys=tuple(x.source_keys for x in records),
    faults=planned_faults,
    pool=pool(run),
  )
  if not run.is_rigid:
    return scenario
  workers = [overrides.of_island(run, k) for k in range(run.islands)]
  compute_s = [step_s_of(x) / x.launch.speed for x in workers]
  return as_rigid_job(scenario, planned, compute_s)


def alters_payloads(scenario: Scenario) -> bool:
  """Returns whether a world may need the bytes of its messages."""
  is_known = all(x.kind in KINDS for x in scenario.faults)
  return not (is_known and scenario.has_task)


def checkpoint_horizon_s(scenario: Scenario) -> float:
  """Returns a time after which an undisturbed island has a newer checkpoint."""
  settings, compute = scenario.settings, scenario.compute
  saving_s = scenario.disk.checkpoint_s
  interval_s = schedule.interval_s(
    settings.limits.checkpoint_every_s, saving_s, settings.checkpoint_share
  )
  step_s = max([compute.slowest_s, *(x for _, _, x in compute.slowdowns)])
  is_noisy = compute.step_cv or scenario.disk.cv
  return math.inf if is_noisy else 2 * (interval_s + step_s + saving_s)


class Restarts:
  """Tells until when a fault may make a process read its simulated checkpoint."""

  def __init__(
    self, all_faults: Sequence[plan.Fault] = (), horizon_s: float = math.inf
  ) -> None:
    self._faults, self._horizon_s = all_faults, horizon_s
    is_known = all(x.kind in KINDS for x in all_faults)
    self._always = not is_known
    restarted = {x.target for x in all_faults if x.kind not in _HARMLESS}
    self._until = {
      k: plan.ends_at([x for x in all_faults if x.target == k]) + QUIET_S
      for k in restarted
    }

  def may_read_snapshot(self, now: float) -> bool:
    return self._always or now <= self._until.get(plan.SYNCER, -math.inf)

  def may_read(self, index: int, now: float) -> bool:
    """A restarted syncer may also need islands that have already ended."""
    is_in_time = self.may_read_snapshot(now) or now <= self._until.get(
      index, -math.inf
    )
    # Far from any fault, a newer checkpoint replaces this one before it is read.
    is_near = any(
      x.at - self._horizon_s <= now <= x.at + x.lasts + QUIET_S
      for x in self._faults
      if x.target in (index, plan.SYNCER)
    )
    return self._always or (is_in_time and is_near)
