"""Who may join, and as whom (rules 7, 12 and 14)."""

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import parts
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.settings import RECONFIGURED
from diloco_jax.protocol.syncer import accounting
from diloco_jax.protocol.syncer import broadcasts
from diloco_jax.protocol.syncer import membership
from diloco_jax.protocol.syncer import presence
from diloco_jax.protocol.syncer import rounds
from diloco_jax.protocol.syncer import shutdown
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import vacancies
from diloco_jax.protocol.syncer.data import data_changes
from diloco_jax.protocol.syncer.data import samples
from diloco_jax.protocol.syncer.records.admission import Admission
from diloco_jax.protocol.syncer.records.broadcasts import Broadcasts
from diloco_jax.protocol.syncer.records.reports import Reported
from diloco_jax.protocol.syncer.records.state_transfer import StateTransfer
from diloco_jax.protocol.syncer.recovery import asking
from diloco_jax.protocol.syncer.recovery import record
from diloco_jax.protocol.syncer.recovery import restarts
from diloco_jax.protocol.syncer.recovery import resuming
from diloco_jax.protocol.syncer.recovery import rollback
from diloco_jax.protocol.syncer.recovery import state_transfer
from diloco_jax.protocol.syncer.turn import Turn


def on_ask_config(turn: Turn, peer: str, message: m.AskConfig) -> None:
  if message.protocol_version != m.PROTOCOL_VERSION:
    _refuse_hello(turn, peer, *_version_problem(message.protocol_version))
    return
  state = turn.state
  turn.send(
    peer,
    m.RunConfig(
      config_json=state.config_json, config_hash=turn.settings.config_hash
    ),
  )


def _version_problem(got: int) -> tuple[str, str]:
  detail = (
    f'protocol version {got}, but the syncer has version {m.PROTOCOL_VERSION};'
    ' install the same release of diloco_jax on both machines'
  )
  return 'protocol_version', detail


def _refuse_hello(turn: Turn, peer: str, reason: str, detail: str) -> None:
  turn.refuse(reason)
  turn.note('hello_refused', peer=peer, reason=reason, detail=detail)
  turn.send(peer, m.Refusal(reason=reason, detail=detail))


def _problem(turn: Turn, hello: m.Hello) -> tuple[str, str] | None:
  """Why this hello cannot be admitted, or None."""
  settings = turn.settings
  if hello.protocol_version != m.PROTOCOL_VERSION:
    return _version_problem(hello.protocol_version)
  if hello.role not in m.ROLES:
    return 'role', f'role {hello.role[:40]!r}, expected one of {m.ROLES}'
  # None of the settings that a resume can change matters to an evaluator.
  tolerated = (
    turn.state.roster.earlier_hashes if hello.role == m.EVALUATOR else ()
  )
  if hello.config_hash not in (settings.config_hash, *tolerated):
    return (
      'config_hash',
      (
        f'configuration {hello.config_hash[:16]!r}, the run has '
        f'{settings.config_hash[:16]!r}'
      ),
    )
  if hello.fingerprint != settings.fingerprint:
    return (
      'layout',
      (
        f'layout fingerprint {hello.fingerprint[:16]!r}, the run has '
        f'{settings.fingerprint[:16]!r}: model, dtypes or fragments differ'
      ),
    )
  if turn.state.is_ending and hello.role == m.ISLAND:
    return 'finished', 'the run is at its end'
  if hello.data and not _is_usable(hello, hello.data):
    return 'data', 'an invalid description of its data'
  limit = settings.indices
  count = settings.fragments
  if len(hello.versions) not in (0, count) or len(hello.digests) != len(
    hello.versions
  ):
    return (
      'versions',
      (
        f'{len(hello.versions)} versions and {len(hello.digests)} digests of '
        f'{count} fragments'
      ),
    )
  if hello.role == m.ISLAND and hello.island >= limit:
    return 'index', f'island index {hello.island}, expected below {limit}'
  return None


def _is_usable(hello: m.Hello, data: m.DataSet) -> bool:
  keys = hello.source_keys
  return (
    hello.borrows
    and 0 < hello.samples_per_step <= samples.BATCH_MAX
    and data.rows > 0
    and data.key.isalnum()
    and len(data.key) <= 64
    and (hello.sources is None or all(x > 0 for x in hello.sources.weights))
    and len(set(keys)) == len(keys)
    and len(keys) in (0, len(hello.sources.weights) if hello.sources else 0)
  )


def _index(turn: Turn, hello: m.Hello) -> int | None:
  """The index that a newcomer gets; None when there is no room."""
  if hello.role == m.EVALUATOR:
    for index in range(-1, -1 - turn.limits.evaluators_max, -1):
      known = turn.islands.get(index)
      if known is None or not known.peer:
        return index
    return None
  if hello.island >= 0:
    return hello.island
  # Whoever lapsed or left may be about to come back to its place.
  free = [k for k in range(turn.settings.indices) if k not in turn.islands]
  for status in s.LEFT, s.LAPSED:
    free += sorted(x.id for x in turn.with_status(status) if x.id >= 0)
  connected = (x.id for x in vacancies.present(turn) if x.peer)
  return next(iter(parts.preferred(free, connected, turn.settings.parts)), None)


def _cut_off(turn: Turn) -> list[s.Island]:
  """Who has lost its connection while it joined, the longest silent first."""
  gone = [
    x
    for x in turn.islands.values()
    if x.status == s.ENTERING and not x.peer and not x.is_evaluator
  ]
  return sorted(gone, key=lambda x: (max(x.since, x.report.reported_at), x.id))


def is_outdated(turn: Turn, message: m.Message) -> bool:
  """Returns whether the sender joined before the run's settings changed."""
  outdated = turn.state.roster.outdated
  return bool(outdated) and (
    (getattr(message, 'island', -1), getattr(message, 'incarnation', 0))
    in outdated
  )


def on_outdated(turn: Turn, peer: str, message: m.Message) -> None:
  """Tells an island to save its state and come back with the new settings."""
  turn.release(getattr(message, 'payload', 0))
  if isinstance(message, m.Report | m.Hello):
    versions = tuple(x.version for x in turn.fragments)
    turn.send(peer, m.Finished(RECONFIGURED, turn.state.global_step, versions))


def on_hello(turn: Turn, peer: str, hello: m.Hello) -> None:
  if (
    hello.role == m.ISLAND
    and hello.config_hash in turn.state.roster.earlier_hashes
  ):
    on_outdated(turn, peer, hello)
  elif not _is_known(turn, peer, hello.nonce):
    _on_newcomer(turn, peer, hello)


def _refuse_as_full(turn: Turn, peer: str) -> None:
  fix = 'restart its syncer with a larger `islands` or sync.islands_max'
  detail = f'all {turn.settings.indices} places in this run are taken; {fix}'
  _refuse_hello(turn, peer, 'full', detail)


def _on_newcomer(turn: Turn, peer: str, hello: m.Hello) -> None:
  if hello.role == m.ISLAND and shutdown.is_stopped(turn):
    return  # The run is not finished. The island asks again when it resumes.
  if (
    turn.settings.data_parallel
    and turn.state.phase == s.DRAINING
    and hello.role == m.ISLAND
  ):
    return  # The run reopens if its last steps were lost.
  problem = _problem(turn, hello)
  if problem is not None:
    _refuse_hello(turn, peer, *problem)
    return
  index = _index(turn, hello)
  gone = _cut_off(turn) if index is None and hello.role == m.ISLAND else []
  if gone:
    silent_s = turn.now - max(gone[0].since, gone[0].report.reported_at)
    if silent_s <= turn.limits.lease_s:
      return  # it may come back; else the newcomer's next hello has its place
    index = gone[0].id
  if index is None:
    known = turn.live() if hello.role == m.ISLAND else ()
    if any(membership.must_reconnect(turn, x) for x in known):
      return  # Its index may be free by the newcomer's next hello.
    _refuse_as_full(turn, peer)
    return
  incarnations = dict(turn.state.roster.incarnations)
  incarnation = hello.given or rollback.next_incarnation(turn, index)
  if incarnation <= incarnations.get(index, 0):
    turn.refuse('incarnation')  # the coordinator tells it that it is over
    return
  incarnations[index] = incarnation
  turn.update('roster', incarnations=incarnations)
  old = turn.islands.get(index)
  entry = _entry(turn, hello)
  if old is not None:
    accounting.end_incarnation(turn, old)
    if old.peer and old.peer != peer:
      turn.send(old.peer, m.Superseded(island=index, incarnation=incarnation))
  new = _new_island(turn, peer, hello, index, entry)
  turn.put_island(new)
  # The old incarnation's work leaves the open rounds before the new one is
  # told anything, so that no round can hold two incarnations of one island.
  if old is not None:
    rounds.drop_from_open(turn, index, old.incarnation, 'restarted')
    if turn.state.phase == s.RECOVERING:
      asking.forget(turn, index)
  if index < 0:  # an evaluator's incarnation enters no books
    on_admitted(turn, index, incarnation)
  else:
    _write_down(turn, new, old, hello)


def _new_island(
  turn: Turn, peer: str, hello: m.Hello, index: int, entry: str
) -> s.Island:
  """Returns the first state of the incarnation that has just got its number."""
  # The moments of a checkpoint that is too old are not used.
  keeps_state = hello.has_inner_state and entry in (m.FRESH, m.OWN_CHECKPOINT)
  from_anchors = samples.leases_again(turn, turn.islands.get(index), hello)
  from_anchors &= not resuming.keeps_steps(turn, hello)
  if turn.settings.data_parallel:
    from_anchors = hello.has_inner_state and not restarts.keeps_checkpoint(
      turn, hello
    )
  return s.Island(
    id=index,
    incarnation=turn.state.roster.incarnations[index],
    nonce=hello.nonce,
    peer=peer,
    status=s.ENTERING,
    entry=entry,
    since=turn.now,
    lease_until=turn.now + turn.limits.restoring_s,
    admission=Admission(
      admitted=False,
      first_step=hello.step,
      from_anchors=from_anchors,
      seeds_state=hello.seeds_state,
    ),
    report=Reported(
      state_since=turn.now,
      step=hello.step,
      tokens=hello.tokens,
      versions=hello.versions,
      has_inner_state=keeps_state,
    ),
    broadcasts=Broadcasts(makes_start=hello.makes_start),
    transfer=StateTransfer(
      state_size=hello.state_size, has_old_state=hello.has_inner_state
    ),
  )


def _entry(turn: Turn, hello: m.Hello) -> str:
  """How a newcomer gets its state (rule 10)."""
  state, limits = turn.state, turn.limits
  if state.global_step == 0:
    return m.FRESH
  age = state.global_step - hello.global_step
  young = age <= limits.checkpoint_age_periods * turn.settings.period
  if (hello.has_inner_state and young) or restarts.keeps_checkpoint(
    turn, hello
  ):
    return m.OWN_CHECKPOINT
  takes = hello.role == m.ISLAND and hello.keeps_inner_state
  if takes and limits.donors_max > 0 and state_transfer.candidates(turn):
    return m.PEER_STATE
  return m.PARAMETERS_ONLY


def _write_down(
  turn: Turn, island: s.Island, old: s.Island | None, hello: m.Hello
) -> None:
  """An incarnation and its samples are durable before it hears of them."""
  spent_step = -1 if old is None else samples.spent_step(turn, old)
  keeps_checkpoint = restarts.keeps_checkpoint(turn, hello)
  if keeps_checkpoint or resuming.keeps_steps(turn, hello):
    spent_step = max(spent_step, hello.step)
  membership.mark_returned(turn, island.id)
  if not hello.data:
    samples.free_a_shard(turn, island.id)
  known = sample_ranges.returned(turn.state.ledger, island.id, spent_step)
  data, origin = data_changes.identify(turn, island.id, hello, known)
  sources: dict[str, object] = {}
  if data and origin:
    sources = data_changes.logged(origin, known.origins.get(data.key))
    known = known.with_origin(data, origin)
  elif not data and hello.source_keys:
    sources = {'source': hello.source_keys[0][:64]}
  own = known.lane_for(island.id, data.key if data else '')
  shares_lane = not data and own == sample_ranges.NO_LANE
  island = turn.update_island(island.id, 'admission', begin=own.begin)
  before, key = known.accounts.get(island.id), data.key if data else ''
  repeats = keeps_checkpoint and restarts.steps_read_again(
    before, hello, own, key
  )
  line = samples.enter(
    turn,
    sample_ranges.ADMITTED,
    island,
    nonce=island.nonce,
    entry=island.entry,
    begin=island.admission.begin,
    first_step=island.admission.first_step,
    samples_per_step=max(0, hello.samples_per_step),
    from_anchors=island.admission.from_anchors,
    borrows=hello.borrows
    and not shares_lane
    and 0 < hello.samples_per_step <= samples.BATCH_MAX,
    spent_step=spent_step,
    **({'data': data} if data else {}),
    **({'lane': own.lane} if data or own.lane != island.id else {}),
    **({'repeats': repeats} if repeats else {}),
    **sources,
  )
  key = f'{sample_ranges.ADMITTED}:{island.id}:{island.incarnation}'
  turn.act(a.WriteTape(key=key, fields=line))


def on_admitted(turn: Turn, index: int, incarnation: int) -> None:
  """Now it may be told who it is."""
  if turn.islands[index].incarnation != incarnation:
    return
  island = turn.update_island(index, 'admission', admitted=True)
  state = turn.state
  if state.phase == s.RECOVERING:
    # Nobody hears of a syncer's incarnation that is not durable: the next
    # syncer might have the same. The island says hello again.
    if not island.is_evaluator and record.get(turn).durable:
      membership.welcome(turn, index)
      asking.ask(turn, index)
  elif state.phase != s.SEEDING:
    membership.welcome(turn, index)
  elif island.admission.seeds_state and not state.has_task:
    seeder = (
      turn.islands.get(state.roster.seeder)
      if state.roster.seeder is not None
      else None
    )
    if seeder is None or seeder.status != s.ENTERING or seeder.id == index:
      turn.update('roster', seeder=index)
      membership.welcome(turn, index, seed_wanted=True)


def _is_known(turn: Turn, peer: str, nonce: str) -> bool:
  """Whether this process has said hello before; then answer it again."""
  for known in turn.islands.values():
    if known.nonce != nonce:
      continue
    if known.status == s.LEFT:
      return True
    if known.status == s.LAPSED:  # it took too long to come in
      presence.change(
        turn, known.id, s.ENTERING, turn.now + turn.limits.restoring_s
      )
    presence.set_connection(turn, known.id, peer)
    broadcasts.forget(turn, known.id)
    if known.admission.admitted:  # else the welcome follows when it is
      on_admitted(turn, known.id, known.incarnation)
    return True
  for old in turn.state.past:
    if old.nonce and old.nonce == nonce:
      newest = turn.state.roster.incarnations[old.id]
      turn.send(peer, m.Superseded(island=old.id, incarnation=newest))
      return True
  return False
