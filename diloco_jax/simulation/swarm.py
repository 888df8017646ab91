"""A seed draws a whole scenario; a swarm runs many, with all checkers on."""

from collections.abc import Callable
import dataclasses
import math
import random
import statistics
import traceback
from typing import Any, NamedTuple

from diloco_jax.chaos import plan
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import settings as settings_lib
from diloco_jax.protocol.invariants import InvariantError
from diloco_jax.protocol.settings import Limits
from diloco_jax.protocol.settings import Settings
from diloco_jax.runtimes.virtual.engine import observer
from diloco_jax.runtimes.virtual.engine import symbolic_backend
from diloco_jax.runtimes.virtual.engine.compute import ComputeSettings
from diloco_jax.runtimes.virtual.engine.disk import DiskSettings
from diloco_jax.runtimes.virtual.engine.network import NetworkSettings
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.simulation.checks.catching_up import IslandsCatchUp
from diloco_jax.simulation.checks.coverage import Tally
from diloco_jax.simulation.checks.liveness import EveryFragmentAdvances
from diloco_jax.simulation.checks.step_history import Books
from diloco_jax.simulation.checks.suite import Checkers

FAULT_FREE = 0.03  # share of the seeds
EVENTS_MIN = 3000  # of a run, so that there is something to check
MERGES_MIN = 5  # of every fragment
FAULTS_MIN = 5  # unless it is drawn without any
LENGTHS = (1, 2, 4, 8, 16)  # tried until enough happens
PERIODS = 8  # of the run, at least
STEPS_MAX = 400  # of all islands in PERIODS periods, where they can be short
LARGE = 1 << 21  # Scales the fragments of the seeds with slow transfers.

# Limits that a simulated run reaches in its time.
LIMITS = Limits(
  lease_s=12.0, compiling_s=60.0, restoring_s=60.0, saving_s=60.0,
  evaluating_s=60.0, start_timeout_s=30.0, quarantine_s=20.0,
  quorum_timeout_floor_s=6.0, drain_timeout_s=40.0, answer_s=4.0,
  donation_s=8.0,
)  # fmt: skip


def draw(seed: int, length: int = 1, default_share: float = 0.5) -> Scenario:
  """The scenario of a seed: everything, from islands to fault rates.

  Args:
    seed: the only source of chance.
    length: so many times the steps and the faults.
    default_share: The share of the seeds that always get the default rules.
  """
  rng = random.Random(f'swarm/{seed}')
  is_default = random.Random(f'default/{seed}').random() < default_share
  settings = _settings(rng, length, is_default)
  compute = ComputeSettings(
    step_cv=rng.choice([0.0, 0.1, 0.3]),
    speeds=tuple(
      rng.choice([1.0, 1.0, 1.0, 0.5, 3.0]) for _ in range(settings.islands)
    ),
    lag_s=rng.choice([0.0, 0.0, 0.3]),
    encode_s=rng.choice([0.0, 0.02, 0.3]),
    stage_s=rng.choice([0.0, 0.02, 0.3]),
    merge_s=rng.choice([0.001, 0.05, 1.0]),
  )
  network = NetworkSettings(
    streams=rng.random() < 0.5,
    latency_s=rng.choice([0.01, 0.1, 0.3, 1.0]),
    latency_cv=rng.choice([0.0, 0.5]),
    bandwidth=rng.choice([0.0, 0.0, 10.0 * sum(settings.sizes)]),
  )
  disk = DiskSettings(
    tape_s=rng.choice([0.002, 0.1]),
    snapshot_s=rng.choice([0.1, 2.0]),
    checkpoint_s=rng.choice([0.1, 2.0]),
    cv=rng.choice([0.0, 0.5]),
  )
  has_task = rng.random() > 0.1
  faults: tuple[plan.Fault, ...] = ()
  if rng.random() >= FAULT_FREE:
    faults = _faults(rng, settings, compute, network, has_task, length)
  scenario = Scenario(
    seed=seed, settings=settings, compute=compute, network=network, disk=disk,
    faults=faults, jitter=rng.random() < 0.5,
    clocks_differ_s=rng.choice([0.0, 100.0]), has_task=has_task,
    borrows=rng.random() < 0.7,
  )  # fmt: skip
  scenario = _with_wrong_fragments(_with_adaptive_settings(scenario))
  scenario = _with_reconnects(_with_transfers(_with_preemptions(scenario)))
  scenario = _with_pooling(_with_preparation(scenario), is_default)
  scenario = _with_catch_up(_with_losses(_with_sites(scenario, is_default)))
  scenario = _with_unfreezing(_with_warm_up(_with_positions(scenario)))
  return _with_pace(_with_baselines(scenario))


def _with_pace(scenario: Scenario) -> Scenario:
  """Lets the quorum set the pace of some runs in free mode."""
  settings, rng = scenario.settings, random.Random(f'pace/{scenario.seed}')
  if settings.mode == settings_lib.FREE and rng.random() < 0.2:
    return resized(scenario, pace=settings_lib.QUORUM)
  return scenario


def _with_baselines(scenario: Scenario) -> Scenario:
  """Shares the budget of mode `each`, and adds data parallelism."""
  settings = scenario.settings
  if settings.mode == settings_lib.EACH:
    scenario = resized(
      scenario, stop=settings_lib.STOP_STEPS, shares_budget=True
    )
    if scenario.seed % 3 == 0:
      # Each island has only a few more batches than its own steps.
      batches = settings.own_steps + scenario.seed % 4
      scenario = dataclasses.replace(scenario, loop_steps=batches)
    return scenario
  if settings.mode == settings_lib.LOCK_STEP and settings.islands <= 2:
    return as_data_parallel(scenario)
  return scenario


def as_data_parallel(scenario: Scenario) -> Scenario:
  """Returns a scenario in lock step as a data-parallel run."""
  return resized(
    scenario,
    data_parallel=True,
    islands=1,
    islands_max=0,
    quorum=1,
    overlap=0,
    sizes=(max(scenario.settings.sizes),),
    adopt=settings_lib.OVERWRITE,
  )


def _with_unfreezing(scenario: Scenario) -> Scenario:
  """For some seeds, lets all norms jump."""
  rng = random.Random(f'unfreezing/{scenario.seed}')
  settings = scenario.settings
  places = max([settings.islands, *(x.target + 1 for x in scenario.faults)])
  if rng.random() < 0.3:
    # Only losses that do not diverge can confirm the jump.
    return with_compute(
      scenario, norm_jump_at=rng.randint(3, 12), loss_slopes=(-0.3,) * places
    )
  return scenario


def _with_warm_up(scenario: Scenario) -> Scenario:
  """For most seeds, lets the updates grow."""
  rng = random.Random(f'warm-up/{scenario.seed}')
  return with_compute(scenario, norm_growth=rng.choice([1.0, 1.05, 1.1]))


def _with_positions(scenario: Scenario) -> Scenario:
  """Names the sources of the data, and gives some seeds a model state."""
  rng = random.Random(f'positions/{scenario.seed}')
  return dataclasses.replace(
    with_network(scenario, model_state_size=rng.choice([0, 1])),
    sources=tuple(m.Sources(x.key, (1.0,)) for x in scenario.data),
    source_keys=tuple((x.key,) for x in scenario.data),
  )


def _with_catch_up(scenario: Scenario) -> Scenario:
  """For most seeds, compresses the broadcasts or shares the link of the syncer."""
  rng = random.Random(f'catch up/{scenario.seed}')
  if rng.random() < 0.2:
    return scenario
  settings = scenario.settings
  network = scenario.network
  if network.queued:
    shared = rng.choice([0.0, 0.7]) * settings.islands * network.bandwidth
    scenario = with_network(scenario, syncer_bandwidth=shared)
  else:
    ratio = rng.choice([1.0, 0.25, 0.125])
    scenario = with_network(scenario, download_ratio=ratio)
  return dataclasses.replace(scenario, makes_start=rng.random() < 0.5)


def _with_losses(scenario: Scenario) -> Scenario:
  """Lets islands report losses that fall, stay or rise, which only warrant warnings."""
  rng = random.Random(f'losses/{scenario.seed}')
  slopes = rng.choices([-1.0, -1.0, -0.2, 0.0, 0.5], k=scenario.settings.lanes)
  return with_compute(scenario, loss_slopes=tuple(slopes))


def _with_sites(scenario: Scenario, always: bool) -> Scenario:
  """For most seeds, declares shared, private or mixed data."""
  rng = random.Random(f'sites/{scenario.seed}')
  if (rng.random() < 0.25 and not always) or not scenario.borrows:
    return scenario
  settings = scenario.settings
  epochs = rng.choice([0.0, 1.0, 2.5])
  if settings.pools and epochs:
    settings = dataclasses.replace(
      settings, epochs=epochs, stop=settings_lib.STOP_STEPS
    )
  kinds = rng.choice([1, 2, settings.lanes])
  keys = [rng.randrange(kinds) for _ in range(settings.lanes)]
  data = {}
  for key in sorted(set(keys)):
    share = 1.0 if key == keys[0] else rng.choice([1.0, 0.5, 0.05])
    steps = share * settings.steps * keys[: settings.islands].count(key)
    rows = 1 + int(steps * symbolic_backend.TimingIsland.batch / (epochs or 1))
    data[key] = m.DataSet(f'd{key}', rows, is_own=rng.random() < 0.7)
  return dataclasses.replace(
    scenario, settings=settings, data=tuple(data[x] for x in keys)
  )


def _with_pooling(scenario: Scenario, always: bool) -> Scenario:
  """For most free-running seeds, pools slow chips and slow links."""
  rng = random.Random(f'pooling/{scenario.seed}')
  if scenario.settings.mode != settings_lib.FREE or (
    rng.random() < 0.5 and not always
  ):
    return scenario
  settings = dataclasses.replace(
    scenario.settings,
    adopt=settings_lib.REBASE,
    averages=rng.random() < 0.5,
    quorum=rng.choice([1, scenario.settings.quorum]),
  )
  speeds = [rng.choice([x, x, x, 0.25]) for x in scenario.compute.speeds]
  links = [scenario.network.speed(k) for k in range(settings.islands)]
  if settings.islands > 1:  # The last link takes up to 5 s for a fragment.
    rate = max(settings.sizes) / rng.choice([2.0, 5.0])
    ways = rng.choice([(), ('up',), ('down',), ('up', 'down')])
    links[-1] = links[-1]._replace(**dict.fromkeys(ways, rate))
  return dataclasses.replace(
    scenario,
    settings=settings,
    compute=dataclasses.replace(scenario.compute, speeds=tuple(speeds)),
    network=dataclasses.replace(scenario.network, links=tuple(links)),
    own_data=rng.choice([(), (), (0,)]),
  )


def _with_preparation(scenario: Scenario) -> Scenario:
  """For half of the seeds, a restarted island compiles while it downloads."""
  rng = random.Random(f'preparation/{scenario.seed}')
  return with_compute(scenario, prepare_s=rng.choice([0.0, 0.0, 0.5, 5.0]))


def _with_reconnects(scenario: Scenario) -> Scenario:
  """For half of the seeds, limits the time to reconnect, at times severely."""
  rng = random.Random(f'reconnects/{scenario.seed}')
  reconnect_s = rng.choice([0.0, 0.0, 0.01, 1.0])
  settings = dataclasses.replace(scenario.settings, reconnect_s=reconnect_s)
  return dataclasses.replace(scenario, settings=settings)


def _with_wrong_fragments(scenario: Scenario) -> Scenario:
  """Lets half of the contributions with a wrong layout name a wrong fragment.

  Otherwise only a rare race makes a contribution disagree with its round.
  """
  rng = random.Random(f'fragments/{scenario.seed}')
  faults = tuple(
    x._replace(how=plan.WRONG_FRAGMENT)
    if x.how == 'layout' and rng.random() < 0.5
    else x
    for x in scenario.faults
  )
  return dataclasses.replace(scenario, faults=faults)


def _with_preemptions(scenario: Scenario) -> Scenario:
  """For half of the seeds, turns some crashes of the syncer into SIGTERM."""
  rng = random.Random(f'preemptions/{scenario.seed}')
  if rng.random() < 0.5:
    return scenario
  faults = tuple(
    x._replace(how=plan.SIGTERM)
    if x.kind == plan.CRASH_SYNCER and rng.random() < 0.7
    else x
    for x in scenario.faults
  )
  return dataclasses.replace(scenario, faults=faults)


def _with_transfers(scenario: Scenario) -> Scenario:
  """For some seeds, draws payloads that take seconds."""
  rng = random.Random(f'transfers/{scenario.seed}')
  settings = scenario.settings
  rng.random()  # Published seeds depend on the position of the next draw.
  network = scenario.network
  if network.streams and rng.random() < 0.3:
    sizes = tuple(x * LARGE for x in settings.sizes)
    settings = dataclasses.replace(settings, sizes=sizes)
    network = dataclasses.replace(
      network,
      queued=True,
      bandwidth=max(sizes) / rng.choice([1.5, 4.0]),
      queue_max=rng.choice([0, 2 * sum(sizes)]),
      upload_ratio=rng.choice([0.125, 0.5]),
      download_ratio=0.125,
    )
  return dataclasses.replace(scenario, settings=settings, network=network)


def _with_adaptive_settings(scenario: Scenario) -> Scenario:
  """Turns on adaptive settings and dispatch-ahead for half of the seeds."""
  rng = random.Random(f'adaptive/{scenario.seed}')
  if rng.random() < 0.5:
    return scenario
  free = scenario.settings.mode == settings_lib.FREE
  settings = dataclasses.replace(
    scenario.settings,
    adaptive_overlap=rng.random() < 0.75 and free,
    adaptive_grace=rng.random() < 0.75 and free,
    stop=rng.choice([settings_lib.STOP_STEPS] * 3 + [settings_lib.STOP_ROUNDS]),
    checkpoint_share=rng.choice([0.0, 0.05, 0.5]),
  )
  if settings.stops_by_steps:  # It lasts as long as one that counts rounds.
    speed = max(1.0, statistics.fmean(scenario.compute.speeds))
    steps = math.ceil(1.25 * speed * settings.steps)
    settings = dataclasses.replace(settings, steps=steps)
  compute = dataclasses.replace(
    scenario.compute, ahead=rng.choice([0, 2]), one_worker=rng.random() < 0.3
  )
  return dataclasses.replace(scenario, settings=settings, compute=compute)


def _settings(rng: random.Random, length: int, is_free: bool) -> Settings:
  islands = rng.choice([1, 2, 2, 3, 3, 4, 4, 5, 6, 8, 12, 16])
  # Large runs have few fragments and short periods: no seed takes very long.
  fragments = rng.choice(
    [x for x in (1, 2, 3, 4, 6, 8) if x <= 2 or x * islands <= 32]
  )
  strides = [
    x
    for x in (1, 1, 2, 3, 5)
    if x == 1 or PERIODS * x * fragments * islands <= STEPS_MAX
  ]
  period = fragments * rng.choice(strides)
  mode = rng.choice(
    [settings_lib.FREE] * 3 + [settings_lib.LOCK_STEP, settings_lib.EACH]
  )
  mode = settings_lib.FREE if is_free else mode
  overlap = rng.randrange(0, min(4, period))
  if mode == settings_lib.FREE:
    overlap = rng.choice([0, 1, 2, 3, period])
  # Of a step of an island: the step itself, its reports, and the exchange.
  events = 3.0 + 8.0 * fragments / period
  steps = max(int(EVENTS_MIN / (events * islands)), PERIODS * period)
  steps = length * (steps + rng.randrange(20))
  limits = dataclasses.replace(
    LIMITS,
    report_every_s=rng.choice([2.0, 4.0]),
    tick_s=rng.choice([0.5, 1.0, 1.5]),
    snapshot_every_s=rng.choice([0.0, 5.0, 15.0, 40.0]),
    checkpoint_every_s=rng.choice([0.0, 4.0, 10.0, 30.0]),
    donors_max=rng.choice([0, 1, 3]),
    checkpoint_age_periods=rng.choice([1.0, 4.0, 20.0]),
  )
  # A stream of its own: what was drawn before stays as it was.
  own = random.Random(f'own/{islands}/{period}/{steps}')
  each = mode == settings_lib.EACH
  return Settings(
    staleness_power=own.choice([0.0, 0.5]),
    dylu_min=own.choice([0, 1, 5]) if each else 0,
    grace_steps_min=own.choice([0.0, 1.0]),
    islands=islands,
    sizes=tuple(rng.randrange(1, 9) for _ in range(fragments)),
    fingerprint='f',
    config_hash='c',
    period=period,
    overlap=overlap,
    steps=steps,
    quorum=rng.choice([0, 1, 1, 2, islands]) if islands > 1 else 1,
    mode=mode,
    adopt=rng.choice(settings_lib.ADOPTIONS),
    grace_steps_max=rng.choice([0.0, 1.0, 3.0]),
    staleness_max=rng.choice([-1, -1, 1, 3]),
    rewarm_steps=rng.choice([0, 5]),
    islands_max=islands + own.choice([0, 0, 1, 3]),
    limits=dataclasses.replace(limits, abandon_s=own.choice([0.5, 5.0, 30.0])),
  )


def _faults(
  rng: random.Random,
  settings: Settings,
  compute: ComputeSettings,
  network: NetworkSettings,
  has_task: bool,
  length: int,
) -> tuple[plan.Fault, ...]:
  kinds = list(plan.KINDS)
  if network.streams:
    kinds = [x for x in kinds if x not in plan.DATAGRAMS_ONLY]
  if not has_task:
    # Θ(0) that an island gave is kept by snapshots only: a syncer that dies
    # before its first one cannot come back, and is not asked to.
    kinds = [
      x for x in kinds
      if x not in (plan.CRASH_SYNCER, plan.CRASH_BOTH, *plan.OF_THE_SYNCER)
    ]  # fmt: skip
  # Some runs meet a few kinds often, others meet many kinds.
  if rng.random() < 0.5:
    kinds = rng.sample(kinds, rng.randrange(3, 9))
  steps_s = settings.steps * compute.step_s
  return plan.draw(
    rng,
    islands=settings.islands,
    until_s=0.6 * steps_s,
    count=length * rng.randrange(8, 20),
    kinds=kinds,
  )


def with_compute(scenario: Scenario, **changes: Any) -> Scenario:
  compute = dataclasses.replace(scenario.compute, **changes)
  return dataclasses.replace(scenario, compute=compute)


def with_network(scenario: Scenario, **changes: Any) -> Scenario:
  network = dataclasses.replace(scenario.network, **changes)
  return dataclasses.replace(scenario, network=network)


def resized(scenario: Scenario, **changes: Any) -> Scenario:
  """With other settings, and without what is meant for absent islands."""
  settings = dataclasses.replace(scenario.settings, **changes)
  count = settings.islands
  return dataclasses.replace(
    with_compute(scenario, speeds=scenario.compute.speeds[:count]),
    settings=settings,
    faults=tuple(
      x for x in scenario.faults if x.target == plan.SYNCER or x.target < count
    ),
  )


class Failure(NamedTuple):
  """A seed that failed. `code` is an exit code."""

  seed: int
  code: int
  checker: str
  sentence: str
  trace: str = ''  # of the program, where it crashed
  scenario: Scenario | None = None


class Outcome(NamedTuple):
  """One run."""

  events: int
  merges: int  # of the fragment with the fewest
  faults: int  # that struck
  failure: Failure | None
  planned: int = 0  # faults that the scenario has

  @property
  def is_enough(self) -> bool:
    """Whether so much happened that the run checks something."""
    few = self.planned and self.faults < FAULTS_MIN
    return self.events >= EVENTS_MIN and self.merges >= MERGES_MIN and not few


def run(
  scenario: Scenario,
  tally: Tally | None = None,
  *,
  contents: Any = None,
  observers: tuple[Any, ...] = (),
  watch: Callable[[Books], Any] | None = None,
) -> Outcome:
  """One scenario with all checkers; what is wrong is returned, not raised."""
  alive = EveryFragmentAdvances(
    scenario.settings, scenario.bound_s, scenario.healed_s
  )
  liveness = [alive, IslandsCatchUp(scenario)]
  checkers = Checkers(scenario.settings, *liveness, tally=tally)
  watches = (*observers, checkers)
  if watch is not None:
    watches = (*watches, watch(checkers.books))
  world = None
  failure = None
  try:
    world = World(
      scenario, watches, contents, on_fault=checkers.coverage.on_fault
    )
    world.run_to_end()
    if not world.finished:
      alive.check(world, world.syncer.state)
      alive.fail(f'the run has not finished by {scenario.deadline_s:.0f} s')
    if world.syncer.state.ending.end_reason == settings_lib.TERMINATED:
      alive.fail('SIGTERM to the syncer has ended the run')
  except observer.CheckFailure as e:
    failure = Failure(scenario.seed, e.code, e.checker, e.sentence)
  except InvariantError as e:
    failure = Failure(scenario.seed, observer.CORRECTNESS, 'invariants', str(e))
  except Exception as e:  # whatever it is, a seed has found it
    where = traceback.format_exc()
    failure = Failure(
      scenario.seed, observer.CRASH, type(e).__name__, str(e), where
    )
  if failure is not None:
    failure = failure._replace(scenario=scenario)
  if world is None:
    return Outcome(0, 0, 0, failure)
  merges = [0] * scenario.settings.fragments
  for line in world.tape.lines:
    if line['kind'] == 'merge':
      merges[line['fragment']] += 1
  return Outcome(
    world.events,
    min(merges),
    sum(world.faults.values()),
    failure,
    len(scenario.faults),
  )


def run_seed(seed: int, tally: Tally | None = None) -> Outcome:
  """The scenario of a seed, in timing mode.

  Where its faults have left too little to happen, a longer one of the same
  seed is run as well.
  """
  for length in LENGTHS:
    scenario = draw(seed, length)
    outcome = run(scenario, tally)
    if outcome.failure is not None or outcome.is_enough:
      break
  return outcome
