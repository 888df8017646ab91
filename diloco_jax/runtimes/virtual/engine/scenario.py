"""The description of a simulated run, and its JSON form."""

import dataclasses
import json
from typing import Any

from diloco_jax.chaos import plan
from diloco_jax.chaos import trace
from diloco_jax.chaos.plan import Fault
from diloco_jax.migrations import logs as migrations
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import payload_sizes
from diloco_jax.protocol.settings import Limits
from diloco_jax.protocol.settings import Settings
from diloco_jax.runtimes.virtual.engine.compute import ComputeSettings
from diloco_jax.runtimes.virtual.engine.disk import DiskSettings
from diloco_jax.runtimes.virtual.engine.network import LinkSpeed
from diloco_jax.runtimes.virtual.engine.network import NetworkSettings

# What the last fault has left behind is over after this: messages in flight,
# connections that are not noticed to be gone, processes that come back.
QUIET_S = 30.0


@dataclasses.dataclass(frozen=True)
class Scenario:
  """A value: the same scenario is the same run, event for event."""

  seed: int
  settings: Settings
  compute: ComputeSettings = dataclasses.field(default_factory=ComputeSettings)
  network: NetworkSettings = dataclasses.field(default_factory=NetworkSettings)
  disk: DiskSettings = dataclasses.field(default_factory=DiskSettings)
  faults: tuple[plan.Fault, ...] = ()
  jitter: bool = False  # delays are uniform up to twice their mean
  clocks_differ_s: float = 0.0  # machines' clocks, at most, at their start
  has_task: bool = True  # the syncer makes Θ(0) itself
  borrows: bool = False  # islands read the samples of those that are not there
  loop_steps: int = 0  # An island closes after so many steps; 0: never.
  own_data: tuple[
    int, ...
  ] = ()  # The islands to which `borrows` does not apply.
  data: tuple[m.DataSet | None, ...] = ()  # By island, where it is known.
  makes_start: bool = False  # Islands make the initial parameters themselves.
  sources: tuple[m.Sources | None, ...] = ()  # Of `data`.
  source_keys: tuple[tuple[str, ...], ...] = ()  # Likewise.
  pool: tuple[trace.Stay, ...] = ()  # If given, it decides which islands run.

  @property
  def difference_ratio(self) -> float:
    """What the syncer's driver reports as `Merged.ratio`."""
    return self.network.download_ratio / self.network.whole_ratio

  @property
  def history(self) -> int:
    """The number of differences that the syncer keeps of each fragment."""
    return payload_sizes.history_length(self.difference_ratio)

  def data_of(self, index: int) -> m.DataSet | None:
    return self.data[index] if index < len(self.data) else None

  @property
  def healed_s(self) -> float:
    """From then on nothing goes wrong any more."""
    if not self.faults and not self.pool:
      return 0.0
    return (
      max(plan.ends_at(self.faults), trace.last_change(self.pool)) + QUIET_S
    )

  @property
  def bound_s(self) -> float:
    """At most this long without a merge of a fragment, after healing."""
    net, compute, disk = self.network, self.compute, self.disk
    links = [net.speed(k) for k in range(self.settings.lanes)]
    transfer_s = 2 * max(x.latency_s for x in links)
    share = net.syncer_bandwidth / self.settings.lanes
    if rates := [rate for x in links for rate in (x.up, x.down, share) if rate]:
      transfer_s += 2 * sum(self.settings.sizes) / min(rates)
    exchange_s = (
      10 * transfer_s
      + 2 * (compute.encode_s + 2 * compute.stage_s + compute.merge_s)
      + compute.ahead * compute.slowest_s
      + 4 * (disk.tape_s + disk.snapshot_s)
      + net.keepalive_s + net.notice_s + net.retry_s
    )  # fmt: skip
    return liveness_bound_s(
      self.settings, step_s=2 * self.compute.slowest_s, exchange_s=exchange_s
    )

  @property
  def deadline_s(self) -> float:
    """By then the run has finished, or is stuck."""
    steps_s = self.settings.steps * self.compute.slowest_s
    if self.settings.stops_by_steps or self.settings.shares_budget:
      steps_s *= self.settings.islands  # One island may have to make them all.
    steps_s += sum(end - start + x for start, end, x in self.compute.slowdowns)
    return self.healed_s + 12 * steps_s + 4 * self.bound_s


def to_json(scenario: Scenario) -> str:
  """One line; what has its default is left out of the parts."""
  plain = {
    'seed': scenario.seed,
    'jitter': scenario.jitter,
    'has_task': scenario.has_task,
    'borrows': scenario.borrows,
    'loop_steps': scenario.loop_steps,
    'own_data': scenario.own_data,
    'data': scenario.data,
    'sources': scenario.sources,
    'source_keys': scenario.source_keys,
    'makes_start': scenario.makes_start,
    'clocks_differ_s': scenario.clocks_differ_s,
    'settings': _changed(scenario.settings, ('limits',)),
    'limits': _changed(scenario.settings.limits),
    'compute': _changed(scenario.compute),
    'network': _changed(scenario.network),
    'disk': _changed(scenario.disk),
    'faults': [list(x) for x in scenario.faults],
    **({'pool': scenario.pool} if scenario.pool else {}),
  }
  return json.dumps(plain)


def _changed(part: Any, without: tuple[str, ...] = ()) -> dict[str, Any]:
  return {
    field.name: value
    for field in dataclasses.fields(part)
    if field.name not in without
    and (value := getattr(part, field.name)) != field.default
  }


def _sources(key: str, weights: list[float]) -> m.Sources:
  return m.Sources(key, tuple(weights))


def from_json(text: str) -> Scenario:
  """Raises ValueError, KeyError or TypeError where it is not one."""
  plain = json.loads(text)
  settings = dict(migrations.settings(plain['settings']))
  settings['sizes'] = tuple(settings['sizes'])
  settings['compressible'] = tuple(settings.get('compressible', ()))
  compute = dict(plain['compute'])
  for name in ('speeds', 'loss_slopes'):
    compute[name] = tuple(compute.get(name, ()))
  network = dict(plain['network'])
  network['links'] = tuple(LinkSpeed(*x) for x in network.get('links', ()))
  return Scenario(
    seed=plain['seed'],
    settings=Settings(**settings, limits=Limits(**plain['limits'])),
    compute=ComputeSettings(**compute),
    network=NetworkSettings(**network),
    disk=DiskSettings(**plain['disk']),
    faults=tuple(Fault(*x) for x in plain['faults']),
    pool=tuple(trace.Stay(*x) for x in plain.get('pool', ())),
    jitter=plain['jitter'],
    has_task=plain['has_task'],
    borrows=plain.get('borrows', False),
    makes_start=plain.get('makes_start', False),
    sources=tuple(x and _sources(*x) for x in plain.get('sources', ())),
    source_keys=tuple(map(tuple, plain.get('source_keys', ()))),
    loop_steps=plain.get('loop_steps', 0),
    own_data=tuple(plain.get('own_data', ())),
    data=tuple(x and m.DataSet(*x) for x in plain.get('data', ())),
    clocks_differ_s=plain['clocks_differ_s'],
  )


PERIODS = 4  # of the slowest island; a debt of credits costs up to three


def liveness_bound_s(
  settings: Settings, *, step_s: float, exchange_s: float
) -> float:
  """The longest time without a merge of a fragment, once all is well.

  Waits that may follow each other after the last fault, at their longest: the
  syncer asks for anchors and a lease passes; a dead island's lease passes; the
  first start waits; a newcomer tries its donors; a quarantine ends; a round
  is left to its timeout; messages are repeated. Then every fragment has its
  turn, in PERIODS periods or as fast as rounds follow each other.

  Args:
    settings: of the run.
    step_s: mean inner step of the slowest island.
    exchange_s: a pull, its answer, the merge and the broadcast, on the slowest
      link and disk.
  """
  limits = settings.limits
  resend_s = max(limits.resend_floor_s, limits.resend_steps * step_s)
  timeout_s = max(
    limits.quorum_timeout_floor_s, limits.quorum_timeout_steps * step_s
  )
  once_s = (
    3 * limits.lease_s
    + limits.start_timeout_s
    + limits.donors_max
    * (limits.donation_s + 4 * settings.fragments * exchange_s)
    + limits.quarantine_s
    + limits.hello_retry_s
    + 2 * timeout_s
    + 4 * (resend_s + 4 * exchange_s)
  )
  round_s = exchange_s + step_s
  rounds_s = settings.fragments * round_s
  return once_s + PERIODS * max(settings.period * step_s, rounds_s)
