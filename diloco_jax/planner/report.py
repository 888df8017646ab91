"""A plan as people read it."""

from collections.abc import Callable, Iterator
import dataclasses
import json
import math

from diloco_jax.models.attention import Choice
from diloco_jax.planner import footprint
from diloco_jax.planner import hardware
from diloco_jax.planner import keeping_up
from diloco_jax.planner import links as links_lib
from diloco_jax.planner import sizing
from diloco_jax.planner import waste
from diloco_jax.planner.estimate import LINKS_BITS_PER_S
from diloco_jax.planner.estimate import SPEEDUP
from diloco_jax.planner.estimate import Parts
from diloco_jax.planner.estimate import Plan
from diloco_jax.runs.memory import device_memory
from diloco_jax.runs.memory import virtual_memory
from diloco_jax.telemetry import logs
from diloco_jax.training import topologies
from diloco_jax.training.tpu_compiler import Compiled

_PREFIXES = ((1e15, 'P'), (1e12, 'T'), (1e9, 'G'), (1e6, 'M'), (1e3, 'k'))
_SMALL_BYTES = 100 << 20
_SHARDS_DISABLE = (
  'shards rule out virtual time, metrics.tape_payloads, async_diloco and exact'
  ' data.epochs at each site'
)
_FASTER = f'a step that is {SPEEDUP} times as fast'
_NO_ROOM = 'keeps up at the estimated speed, but has too little room'
_GPU_CAVEAT = (
  "the compiler cannot know cuDNN's workspace, NCCL's buffers, the effect of "
  'autotuning, fragmentation, or whether the kernel runs on this GPU; '
  '`diloco-jax benchmark` measures the step on real ones'
)


def count(number: float, unit: str = '') -> str:
  """Three digits, a prefix and the unit: 1.23 GB."""
  for size, prefix in _PREFIXES:
    if number >= size:
      return f'{number / size:.3g} {prefix}{unit}'
  return f'{number:.3g} {unit}'.rstrip()


def gib(size: float) -> str:
  """Bytes in GiB."""
  return f'{size / 2**30:.3f}'


def missing_compiler(topology: str) -> str:
  kind, extra = ('TPU', 'tpu') if topologies.tpu(topology) else ('GPU', 'cuda')
  return f'the {kind} compiler is missing; install the extra [{extra}]'


def _unit(size: float) -> tuple[str, Callable[[float], str]]:
  """Returns a unit for the parts of this many bytes, and their format."""
  if size < _SMALL_BYTES:
    return 'MiB', lambda x: f'{x / 2**20:.2f}'
  return 'GiB', gib


def with_unit(size: float) -> str:
  unit, shown = _unit(size)
  return f'{shown(size)} {unit}'


def table(title: str, parts: Parts) -> Iterator[str]:
  total = sum(parts.values())
  unit, shown = _unit(total)
  yield f'{title}, {unit}'
  for name, size in {**parts, 'together': total}.items():
    yield f'  {shown(size):>10}  {name}'


def _exchange(plan: Plan) -> Iterator[str]:
  up, down = plan.upload / plan.period, plan.download / plan.period
  yield (
    f'exchange: every {plan.period} steps all of {len(plan.fragments)} fragments'
    f' ({count(min(plan.fragments))} to {count(max(plan.fragments))} parameters),'
    f' {count(up, "B")} up and {count(down, "B")} down a step on each island'
  )
  if plan.step_s is None:
    yield '  set mesh.peak_tflops or --topology for the step time and bandwidth'
    return
  yield (
    f'  a step takes {plan.step_s:.3g} s {plan.speed_source}:'
    f' {count(8 * up / plan.step_s, "bit/s")} up,'
    f' {count(8 * down / plan.step_s, "bit/s")} down;'
    f' {plan.islands} times that at the syncer'
  )
  yield from _links(plan)
  yield from _keeping_up(plan)


def _links(plan: Plan) -> Iterator[str]:
  links = links_lib.advised(plan)
  yield (
    f'use links of {count(links.island, "bit/s")} for each island and'
    f' {count(links.syncer, "bit/s")} for the syncer, which leave room for'
    f' TCP, for recovery and for {_FASTER}'
  )
  events = {
    'start': 'the start',
    'rejoin': 'a rejoin without a checkpoint, until the island is up to date',
    'syncer_restart': 'a restart of the syncer',
  }
  if plan.makes_start:
    events['start'] += (
      ', only if the islands cannot make the initial parameters'
    )
  for name, cost in links_lib.recoveries(plan, links).items():
    yield f'  {cost.seconds:>8,.0f} s  {count(cost.bytes, "B"):>8}  {events[name]}'
  yield (
    f'other links of an island; overlap {plan.overlap} needs a link of'
    f' {count(links_lib.TCP_OVERHEAD * plan.link_bits_per_s, "bit/s")} while nothing fails'
  )
  for link in LINKS_BITS_PER_S:
    overlap = plan.overlap_for(link / links_lib.TCP_OVERHEAD)
    rejoin = links_lib.rejoin(plan, links_lib.Links(link, math.inf))
    verdict = 'too slow'
    if overlap is not None and rejoin is not None:
      verdict = f'overlap {overlap}, and {rejoin.seconds:,.0f} s for a rejoin'
    yield f'  {count(link, "bit/s"):>10}: {verdict}'


def _keeping_up(plan: Plan) -> Iterator[str]:
  load = keeping_up.load(plan)
  if load is None:
    return
  yield "share of the period on one CPU core, at this project's measured rates"
  verdict = 'keeps up'
  if SPEEDUP * load.encoding > 1:
    stride = math.ceil(SPEEDUP * load.encoding * plan.stride)
    verdict = 'MAY NOT KEEP UP' if load.encoding > 1 else _NO_ROOM
    verdict += f'; use sync.period={stride * len(plan.fragments)}'
  work = "encoding and staging on an island's host"
  yield f'  {load.encoding:>10.0%}  {work}: {verdict}'
  yield f'  {load.merging:>10.0%}  merging on the syncer: {_merging(plan)}'
  has_room = keeping_up.advised_cores(plan) is not None
  sharded = None if has_room else keeping_up.with_enough_shards(plan)
  if sharded and sharded.shards > plan.shards:
    cores = keeping_up.advised_cores(sharded)
    caveat = ''
    if cores is None or cores > keeping_up.MACHINE_CORES_MAX:
      cores = keeping_up.syncer_cores(sharded)
      caveat = ', which leave no room'
    yield (
      f'  or keep the period with sync.shards={sharded.shards} and'
      f' {cores} cores of one machine{caveat}'
    )
  if not has_room or plan.shards > 1:
    yield f'  {_SHARDS_DISABLE}'
  if not plan.merges_packed and load.merging > 1:
    packed = keeping_up.load(dataclasses.replace(plan, merges_packed=True))
    assert packed is not None
    yield (
      f'  {packed.merging:>10.0%}  if the syncer need not decode: with a built-in'
      ' sync.merge and 4-bit uploads'
    )
  saving = keeping_up.snapshot_cores(plan)
  snapshots = ', and a core for the snapshots of each shard' if saving else ''
  yield f'  this advice leaves room for {_FASTER}{snapshots}'
  yield '  the rates were measured on two cores and loopback, and are extrapolated'


def _merging(plan: Plan) -> str:
  if cores := keeping_up.advised_cores(plan):
    return f'keeps up with {cores} core{"s" * (cores > 1)}'
  verdict = f'MAY NOT KEEP UP with {keeping_up.CORES_MAX} cores'
  if cores := keeping_up.syncer_cores(plan):
    verdict = f'with {cores} cores, it {_NO_ROOM}'
  return f'{verdict}; use sync.period={keeping_up.shortest_period(plan)}'


def _heading(plan: Plan) -> Iterator[str]:
  where = plan.topology or 'this machine'
  tokens = plan.step_tokens * plan.islands * plan.steps
  yield (
    f'{count(plan.parameters)} parameters; {plan.islands} islands, each'
    f' {plan.chips} chips of {where}'
  )
  yield (
    f'{count(plan.step_tokens)} tokens a step on each island,'
    f' {count(tokens)} in {plan.steps} steps of all;'
    f' {count(plan.step_flops, "FLOP")} a step'
  )


def brief_lines(
  plan: Plan, compiled: Compiled | None, leaner: waste.Leaner | None = None
) -> Iterator[str]:
  """Yields the size of a run that fits, and what each chip needs."""
  yield from _heading(plan)
  unit, _ = _unit(sum(_held(plan).values()))
  yield f"each chip's memory in {unit}: {_verdict(plan, compiled).strip()}"
  if leaner:
    yield from leaner.lines()


def lines(
  plan: Plan, compiled: Compiled | None, leaner: waste.Leaner | None = None
) -> Iterator[str]:
  """The whole plan, line by line."""
  yield from _heading(plan)
  if plan.attention:
    yield str(Choice(plan.attention, plan.attention_reason or ''))
  yield ''
  if plan.virtual:
    yield from _in_virtual_time(plan, plan.virtual, compiled)
    return
  yield from table('each chip, besides what a step needs', plan.chip)
  yield from _compiled(plan, compiled)
  if leaner:
    yield from leaner.lines()
  yield ''
  yield from table("an island's host", plan.host)
  yield from table('the syncer', plan.syncer)
  if plan.evaluator:
    yield from table('the evaluator', plan.evaluator)
  else:
    yield 'an island evaluates the global model, so there is no evaluator'
  yield ''
  yield from _peaks(plan, compiled)
  yield ''
  if topologies.tpu(plan.topology):
    yield from _hosts(plan)
    yield ''
  yield from _exchange(plan)


def _in_virtual_time(
  plan: Plan, machine: virtual_memory.Machine, compiled: Compiled | None
) -> Iterator[str]:
  where = 'stays on the chips'
  if reason := machine.placement.reason:
    where = f'goes through the host, because {reason}'
  yield f'islands train {machine.groups} at a time, and the exchange {where}'
  title = 'the first chip, which is the fullest, besides what a step needs'
  yield from table(title, machine.first_device)
  yield from _compiled(plan, compiled)
  yield ''
  yield from table('the host', machine.host)
  if not plan.topology:
    total, free = _on_this_machine(plan, compiled)
    verdict = 'fits' if total <= free else 'DOES NOT FIT'
    yield f'  {gib(total)} GiB of its memory in all: {verdict} into {gib(free)}'
  yield f'a checkpoint takes about {count(machine.checkpoint_bytes, "B")} of disk, and three may exist at once'
  if plan.first_checkpoint_s is not None:
    yield f'the first one is due after {logs.duration_text(plan.first_checkpoint_s)}'
  if plan.step_s is not None:
    total = logs.duration_text(plan.work.seconds) if plan.work else ''
    yield (
      f'a step takes {plan.step_s:.3g} s {plan.speed_source}'
      + (total and f', and all steps take {total}')
    )


def _hosts(plan: Plan) -> Iterator[str]:
  needs = sizing.needs(plan)
  host = hardware.of_topology(plan.topology)
  verdict = 'fits' if needs.island_gib <= host.memory_gib else 'DOES NOT FIT'
  yield 'hosts that the launchers request, GiB with headroom'
  yield (
    f'  {needs.island_gib:>10}  each host of {host.name}: {verdict} into'
    f' {host.memory_gib}'
  )
  machine = hardware.machine_for(needs.head_gib, needs.head_cores)
  verdict = 'DOES NOT FIT into any N2 machine'
  if machine:
    verdict = f'fits into the {hardware.MACHINES_GIB[machine]} of {machine}'
  yield f'  {needs.head_gib:>10}  the syncer and the evaluator: {verdict}'
  yield f'  {needs.head_cores:>10}  cores of that machine'
  yield f"  {needs.head_disk_gib:>10}  the syncer's disk, without data"
  kept = plan.milestones * (
    plan.syncer['parameters'] + plan.syncer['outer optimizer']
  )
  yield f'  {gib(kept):>10}  of it for {plan.milestones:,} milestones'
  yield f'  {gib(plan.logs):>10}  of it for the logs of {plan.steps:,} steps'
  if plan.island_checkpoint:
    verdict = 'fit'
    if needs.island_disk_gib > hardware.SLICE_DISK_GIB:
      verdict = 'need a shared disk; they are not written'
    yield (
      f"  {needs.island_disk_gib:>10}  an island's checkpoints: {verdict} on"
      " a TPU VM's boot disk"
    )


def _peaks(plan: Plan, compiled: Compiled | None) -> Iterator[str]:
  peaks = footprint.peaks(plan, compiled.temporary_bytes if compiled else None)
  yield 'peak resident memory of one process, GiB'
  for role, size in peaks._asdict().items():
    each = size / plan.parameters
    yield f'  {gib(size):>10}  {role}, {each:.3g} bytes per parameter'
  if not plan.topology:
    total, free = _on_this_machine(plan, compiled)
    verdict = 'fits' if total <= free else 'DOES NOT FIT'
    yield f'  {gib(total):>10}  all processes: {verdict} into {gib(free)}'


def _on_this_machine(plan: Plan, compiled: Compiled | None) -> tuple[int, int]:
  """Returns the host memory that the run needs, and what is available."""
  step = compiled.temporary_bytes if compiled else None
  return footprint.machine_bytes(plan, step), footprint.available_bytes()


def _compiled(plan: Plan, compiled: Compiled | None) -> Iterator[str]:
  unit, shown = _unit(sum(_held(plan).values()))
  if compiled is None:
    yield f'  {shown(plan.activations):>10}  activations, about'
    yield f'  not compiled: {missing_compiler(plan.topology)}'
  elif not compiled.too_large:
    yield f'  {shown(compiled.temporary_bytes):>10}  only while a step runs'
    if compiled.flops:
      yield (
        "  by the compiler's cost analysis, which counts loops once:"
        f' {count(compiled.flops, "FLOP")},'
        f' {count(compiled.accessed_bytes, "B")} moved'
      )
    yield f'each chip at each moment, {unit}'
    for name, size in _moments(plan, compiled).items():
      yield f'  {shown(size):>10}  {name}'
  yield _verdict(plan, compiled)
  if plan.topology and not topologies.tpu(plan.topology):
    whole = topologies.find(plan.topology).chip.memory_bytes
    yield (
      f'  JAX takes {plan.chip_limit / whole:.0%} of {gib(whole)} GiB; '
      'XLA_CLIENT_MEM_FRACTION changes that'
    )
    yield f'  {_GPU_CAVEAT}'


def _held(plan: Plan) -> Parts:
  return plan.virtual.first_device if plan.virtual else plan.chip


def _moments(plan: Plan, compiled: Compiled) -> Parts:
  if plan.virtual:
    merge = sum(_held(plan).values())
    between = merge - _held(plan).get(virtual_memory.MERGE, 0)
    return {'step': between + compiled.temporary_bytes, 'merge': merge}
  return device_memory.moments(plan.chip, compiled, plan.sharing)


def _verdict(plan: Plan, compiled: Compiled | None) -> str:
  if compiled is not None and compiled.too_large:
    return f'  DOES NOT FIT: {compiled.too_large}'
  total = estimated(plan, compiled)
  bound = 'estimated' if compiled is None else 'at most'
  _, shown = _unit(sum(_held(plan).values()))
  used = f'  {shown(total):>10}  {bound}, in all'
  limit = plan.chip_limit
  if not limit:
    return used
  if total <= limit:
    verdict = 'may fit' if compiled is None else 'fits'
    return f'{used}: {verdict} into {shown(limit)}'
  is_certain = needed(plan, compiled) > limit
  verdict = 'DOES NOT FIT' if is_certain else 'probably does not fit'
  return f'{used}: {verdict} into {shown(limit)}; {plan.advice}'


def needed(plan: Plan, compiled: Compiled | None) -> int:
  """Bytes of one chip at its worst moment.

  Without a compiled step only what stays on the chip.
  """
  if compiled is None:
    return sum(_held(plan).values())
  return max(_moments(plan, compiled).values())


def estimated(plan: Plan, compiled: Compiled | None) -> int:
  """Like `needed`, but with estimated activations if the step is not compiled."""
  if plan.virtual and compiled is None:
    return virtual_memory.peak(_held(plan), plan.activations)
  return needed(plan, compiled) + (plan.activations if compiled is None else 0)


def fits(plan: Plan, compiled: Compiled | None) -> bool:
  """Returns whether the run fits into the memory of its chips and hosts."""
  if compiled is not None and compiled.too_large:
    return False
  if 0 < plan.chip_limit < needed(plan, compiled):
    return False
  if not plan.topology:
    total, free = _on_this_machine(plan, compiled)
    return total <= free
  if not topologies.tpu(plan.topology):
    return True  # The hosts of GPUs vary.
  if plan.virtual:
    memory_gib = hardware.of_topology(plan.topology).memory_gib
    return sum(plan.virtual.host.values()) <= memory_gib * 2**30
  needs = sizing.needs(plan)
  return (
    needs.island_gib <= hardware.of_topology(plan.topology).memory_gib
    and hardware.machine_for(needs.head_gib) is not None
  )


def as_json(
  plan: Plan,
  compiled: Compiled | None,
  leaner: waste.Leaner | None = None,
  **further: object,
) -> str:
  """Returns the plan as one JSON object; docs/planning.md has the main keys.

  The others are the fields of `Plan`, and these:

  - `leaner`: The `flags` for less recomputation or fewer microbatches, their
    `chip_bytes` and whether they were `compiled`, or null.
  - `virtual`: In virtual time, the number of device `groups`, the `placement` of the
    exchange, the memory of the `first_device` and the `host`, by purpose, and the
    `checkpoint_bytes`.
  - `work`: In virtual time, the `island_steps`, `tokens` and `seconds` of the run.
  - `host_load`: The shares of a period that `encoding` and `merging` take on one core.
  - `syncer_cores`, `advised_cores`, `advised_shards`: The cores for merging, the same
    with room for a faster step and for snapshots, and the fewest shards that keep up.
  - `advised_bits_per_s`, `recoveries`: The advised links, and the `seconds` and
    `bytes` of the `start`, a `rejoin` and a `syncer_restart` on them.
  - `link_bits_per_s`, `overlaps`: The payload rate that an island needs while nothing
    fails, and the `sync.overlap` for each link speed, or null if it is too slow.
  """
  reason = (
    missing_compiler(plan.topology) if compiled is None else compiled.too_large
  )
  step = None if reason else compiled
  temporary_bytes = step.temporary_bytes if step else None
  links = LINKS_BITS_PER_S if plan.step_s else ()
  load, is_tpu = keeping_up.load(plan), topologies.tpu(plan.topology)
  fields = {
    'temporary_bytes': temporary_bytes,
    'not_compiled': reason or None,
    'fits': fits(plan, compiled),
    'chip_bytes': needed(plan, step),
    'moments': _moments(plan, step) if step else None,
    **dataclasses.asdict(plan),
    'sharing': plan.sharing._asdict(),
    'virtual': plan.virtual
    and plan.virtual._asdict()
    | {'placement': plan.virtual.placement._asdict()},
    'work': plan.work and plan.work._asdict(),
    'host_load': load._asdict() if load else None,
    'syncer_cores': keeping_up.syncer_cores(plan),
    'advised_cores': keeping_up.advised_cores(plan),
    'leaner': leaner.fields() if leaner else None,
    'peak_resident_bytes': footprint.peaks(plan, temporary_bytes)._asdict(),
    'hosts': sizing.needs(plan)._asdict() if is_tpu else None,
    'link_bits_per_s': plan.link_bits_per_s if plan.step_s else None,
    'overlaps': {
      f'{link:.0f}': plan.overlap_for(link / links_lib.TCP_OVERHEAD)
      for link in links
    },
    'advised_bits_per_s': None,
    'recoveries': None,
    'advised_shards': None,
  }
  if plan.step_s:
    advised = links_lib.advised(plan)
    costs = links_lib.recoveries(plan, advised)
    fields['advised_bits_per_s'] = advised._asdict()
    fields['recoveries'] = {name: x._asdict() for name, x in costs.items()}
  if sharded := keeping_up.with_enough_shards(plan):
    fields['advised_shards'] = sharded.shards
  return json.dumps(fields | further, allow_nan=False)
