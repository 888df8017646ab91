"""Bugs to plant in the protocol, to see that the checkers find them.

Each is a context manager that replaces one rule of the protocol by a wrong
one, for as long as it is open. Where a second rule stands behind the first,
both are replaced, and the docstring says so.
"""

from collections.abc import Callable, Iterator
import contextlib
import dataclasses
from unittest import mock

from diloco_jax.protocol import actions
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.island import adoption
from diloco_jax.protocol.island import progress
from diloco_jax.protocol.island import samples as samples_lib
from diloco_jax.protocol.island import state as island_state
from diloco_jax.protocol.island import step
from diloco_jax.protocol.island import turn as island_turn
from diloco_jax.protocol.syncer import accounting
from diloco_jax.protocol.syncer import broadcasts
from diloco_jax.protocol.syncer import budget
from diloco_jax.protocol.syncer import columns
from diloco_jax.protocol.syncer import machine as syncer
from diloco_jax.protocol.syncer import membership
from diloco_jax.protocol.syncer import merging
from diloco_jax.protocol.syncer import presence
from diloco_jax.protocol.syncer import rounds
from diloco_jax.protocol.syncer import schedule
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.protocol.syncer import turn as turn_lib
from diloco_jax.protocol.syncer.data import samples
from diloco_jax.protocol.syncer.guard import validity
from diloco_jax.protocol.syncer.recovery import fetching
from diloco_jax.protocol.syncer.recovery import record
from diloco_jax.protocol.syncer.recovery import restarts
from diloco_jax.protocol.syncer.unequal import uploads

Planted = Callable[[], contextlib.AbstractContextManager[None]]
BUGS: dict[str, Planted] = {}
replace = mock.patch.object


def bug(plant: Callable[[], Iterator[None]]) -> Planted:
  made = contextlib.contextmanager(plant)
  BUGS[plant.__name__] = made
  return made


def _retargeted(turn, c):
  """The same contribution, as if for the round that is open now."""
  for rnd in turn.rounds.values():
    if rnd.fragment == c.fragment and rnd.phase == s.COLLECTING:
      return dataclasses.replace(c, round=rnd.id)
  return c


def _guard_without(*reasons):
  """The guard of bases, blind to some of its reasons."""
  real = validity._base_problem

  def wrong(turn, c):
    reason = real(turn, c)
    return '' if reason in reasons else reason

  return replace(validity, '_base_problem', wrong)


# Rounds and contributions.


@bug
def accept_a_duplicate_contribution():
  """A repeat enters the next round. The guard of bases goes with it."""
  real = rounds.on_contribution

  def wrong(turn, c):
    own = turn.fragments[c.fragment].included.get(c.island)
    again = own is not None and c.capture <= own.capture
    real(turn, _retargeted(turn, c) if again else c)

  with (
    replace(rounds, 'on_contribution', wrong),
    _guard_without('stale_base', 'repeated'),
  ):
    yield


@bug
def ignore_the_incarnation():
  """Whatever an island says is taken as said by its newest incarnation."""
  report, contribution = membership.on_report, rounds.on_contribution

  def newest(turn, message):
    island = turn.islands.get(message.island)
    if island is None:
      return message
    return dataclasses.replace(message, incarnation=island.incarnation)

  with (
    replace(
      membership, 'on_report', lambda t, peer, x: report(t, peer, newest(t, x))
    ),
    replace(
      rounds, 'on_contribution', lambda t, x: contribution(t, newest(t, x))
    ),
  ):
    yield


@bug
def pull_without_the_last_merge():
  """An island is asked that has not reported the last version with its work."""
  with replace(turn_lib.Turn, 'holds_own_work', lambda turn, island, p: True):
    yield


@bug
def merge_the_same_work_twice():
  """Nobody looks whether the last merge has come back, at neither end."""
  with (
    replace(turn_lib.Turn, 'holds_own_work', lambda turn, island, p: True),
    _guard_without('stale_base', 'repeated'),
  ):
    yield


@bug
def merge_a_stale_round():
  """An answer to a round that is over enters the one that is open.

  The guard of bases goes with it.
  """
  real = rounds.on_contribution

  def wrong(turn, c):
    stale = c.round not in turn.rounds
    real(turn, _retargeted(turn, c) if stale else c)

  with (
    replace(rounds, 'on_contribution', wrong),
    _guard_without('stale', 'stale_base', 'repeated', 'timeline'),
  ):
    yield


@bug
def an_old_incarnation_stays_in_an_open_round():
  real = rounds.drop_from_open

  def wrong(turn, island, incarnation, why):
    if why != 'restarted':
      real(turn, island, incarnation, why)

  with replace(rounds, 'drop_from_open', wrong):
    yield


@bug
def merge_what_was_refused():
  """A payload that is not usable is merged all the same."""
  real = rounds.on_inspected

  def wrong(turn, event):
    real(turn, dataclasses.replace(event, reason=''))

  with replace(rounds, 'on_inspected', wrong):
    yield


@bug
def ignore_staleness():
  with _guard_without('stale'):
    yield


@bug
def a_grace_window_that_never_ends():
  with replace(schedule, 'grace_s', lambda **_: 1e9):
    yield


@bug
def close_before_the_grace_window():
  """A round closes at its quorum, and says that the window is over."""
  real = rounds._start_grace

  def wrong(turn, rnd):
    rnd = real(turn, rnd)
    return turn.round(rnd.id, grace_until=turn.now)

  with replace(rounds, '_start_grace', wrong):
    yield


@bug
def charge_only_the_holders():
  real = schedule.charge

  def wrong(credits, stride):
    return credits if credits < stride else real(credits, stride)

  with replace(schedule, 'charge', wrong):
    yield


@bug
def keep_the_payload_of_what_was_refused():
  """A refused contribution is never forgotten."""
  real = rounds._refuse

  def wrong(turn, c, reason):
    with replace(type(turn), 'release', lambda turn, handle: None):
      real(turn, c, reason)

  with replace(rounds, '_refuse', wrong):
    yield


@bug
def open_rounds_without_a_bound():
  """All fragments may be in flight. The invariants are a second line."""
  real = rounds.open_due

  def wrong(turn):
    settings = turn.settings
    turn.settings = dataclasses.replace(
      settings, overlap=max(1, settings.overlap) + 1
    )
    real(turn)
    turn.settings = settings

  with replace(rounds, 'open_due', wrong):
    yield


# Merging and versions.


@bug
def sum_in_arrival_order():
  def wrong(rnd):
    given = (x for x in rnd.members if x.status == s.CONTRIBUTED)
    return tuple(sorted(given, key=lambda x: x.contribution.payload))

  with replace(s.Round, 'contributed', property(wrong)):
    yield


@bug
def broadcast_before_the_line_is_durable():
  merged, written = merging.on_merged, syncer._on_tape_written

  def wrong(turn, event):
    merged(turn, event)
    merging.commit(turn, turn.rounds[event.round])

  def ignore(turn, key):
    if not key.startswith('merge:'):
      written(turn, key)

  with (
    replace(merging, 'on_merged', wrong),
    replace(syncer, '_on_tape_written', ignore),
  ):
    yield


@bug
def broadcast_while_one_is_on_its_way():
  real = broadcasts.broadcast

  def wrong(turn, island, fragment):
    with replace(turn_lib.Turn, 'resend_after', lambda turn, island: 0.0):
      real(turn, island, fragment)

  with replace(broadcasts, 'broadcast', wrong):
    yield


@bug
def never_say_it_again():
  """What was lost on its way is not sent a second time."""
  with replace(turn_lib.Turn, 'resend_after', lambda turn, island: 1e9):
    yield


@bug
def skip_a_version():
  """A merge grows a version by two. The invariants are a second line."""
  real = m.Version

  def wrong(incarnation, merges):
    return real(incarnation, merges + 1)

  with replace(merging.m, 'Version', wrong):
    yield


# Islands.


@bug
def reset_the_counters_on_send():
  real = island_turn.Turn.send_capture

  def wrong(turn, fragment):
    real(turn, fragment)
    held = turn.held[fragment]
    sent = held.capture is not None and held.capture.handle
    if sent and turn.state.peer:
      turn.fragment(
        fragment, step0=turn.state.boundary, tokens0=turn.state.tokens
      )

  with replace(island_turn.Turn, 'send_capture', wrong):
    yield


@bug
def adopt_an_older_version():
  """Whatever comes is adopted. The assertion behind it goes with it."""
  broadcast, adopt = adoption.on_broadcast, adoption.adopt

  def wrong(turn, message):
    held = turn.held[message.fragment]
    if held.anchor is not None and message.version < held.anchor:
      turn.fragment(message.fragment, anchor=None)
      broadcast(turn, message)
      turn.fragment(message.fragment, anchor=held.anchor)
    else:
      broadcast(turn, message)

  def wrong_too(turn, fragment):
    held = turn.held[fragment]
    incoming = held.incoming
    if held.anchor is not None and incoming.version <= held.anchor:
      turn.fragment(fragment, anchor=None)
    return adopt(turn, fragment)

  with (
    replace(adoption, 'on_broadcast', wrong),
    replace(adoption, 'adopt', wrong_too),
  ):
    yield


@bug
def rebase_on_the_kept_capture():
  """Any kept capture is taken out of the local value, named or not."""

  def wrong(held, incoming):
    capture = held.capture
    return capture.id if capture is not None else None

  with replace(adoption, '_kept_capture', wrong):
    yield


@bug
def offer_merged_work_again():
  """The named capture stays in local - anchor."""
  with replace(adoption, '_kept_capture', lambda held, incoming: None):
    yield


@bug
def count_tokens_twice_after_a_restart():
  """What older incarnations trained counts as the new one's too."""
  real = island_state.restored

  def wrong(*args, **kwargs):
    return real(*args, **kwargs)._replace(tokens_before=0)

  with replace(island_state, 'restored', wrong):
    yield


# Membership and leases.


@bug
def a_dead_island_keeps_its_membership():
  with replace(presence, 'lease', lambda turn, step_time_s=0.0: 1e9):
    yield


@bug
def a_dead_island_keeps_its_samples():
  """What it trained and did not give is not leased again."""
  with replace(samples, 'spent_step', lambda turn, old: old.report.step):
    yield


@bug
def lease_merged_samples_again():
  with replace(samples, 'spent_step', lambda turn, old: -1):
    yield


@bug
def keep_work_on_samples_that_others_got():
  with replace(samples_lib, 'was_given_up', lambda state: False):
    yield


@bug
def take_back_an_island_without_samples():
  with replace(samples, 'has_samples', lambda turn, island: True):
    yield


@bug
def a_loan_dies_with_its_borrower():
  real = sample_ranges._pooled
  with replace(
    sample_ranges, '_pooled', lambda xs: real(x for x in xs if x.is_open)
  ):
    yield


@bug
def a_newcomer_seeds_state():
  real = membership.welcome

  def wrong(turn, index, seed_wanted=False):
    del seed_wanted
    real(turn, index, seed_wanted=True)

  with replace(membership, 'welcome', wrong):
    yield


@bug
def start_before_owed_work_is_back():
  """A newcomer trains while a closed round holds its predecessor's work."""

  def wrong(turn, island):
    oldest = m.Version(turn.state.incarnation, 0)
    return (
      bool(island.report.versions) and min(island.report.versions) >= oldest
    )

  with replace(membership, '_holds_all', wrong):
    yield


@bug
def keep_what_a_quarantine_was_for():
  """An island says that it is back at its anchors, and is not."""

  def wrong(turn):
    state = turn.state
    turn.set(reverted=state.revert, lapsed=True)
    adoption._say_reverted(turn, state.revert)
    return []

  with replace(adoption, 'revert', wrong):
    yield


# The budget.


@bug
def count_the_steps_that_died_with_an_island():
  """Nobody makes up what a dead island had trained and not given."""

  def wrong(turn):
    lives = (*turn.state.past, *turn.islands.values())
    steps = sum(max(0, x.report.step - x.admission.first_step) for x in lives)
    turn.update('steps', steps_made=max(steps, turn.state.steps.steps_made))

  with replace(budget, 'count', wrong):
    yield


@bug
def forget_the_steps_of_earlier_incarnations():
  """Both the ledger and the fragments forget them."""
  real = sample_ranges.returned

  def wrong(*args):
    return real(*args)._replace(stints=(), stint_steps=0)

  with (
    replace(sample_ranges, 'returned', wrong),
    replace(budget, '_merged_steps', lambda turn: 0),
  ):
    yield


@bug
def skip_a_step_after_a_restart():
  real = restarts.merged_steps

  def wrong(*args):
    steps = real(*args)
    return steps + (steps > 0)

  with replace(restarts, 'merged_steps', wrong):
    yield


@bug
def step_through_the_drain():
  real = step.on_boundary

  def wrong(turn, *args):
    if turn.settings.stops_by_steps:
      turn.set(draining=False)
    real(turn, *args)

  with replace(step, 'on_boundary', wrong):
    yield


# Unequal islands.


@bug
def discard_a_late_upload():
  with replace(uploads, 'keep_late', lambda turn, rnd, member: False):
    yield


@bug
def queue_uploads_on_a_slow_link():
  with replace(uploads, '_has_room', lambda turn, island: True):
    yield


@bug
def forget_a_capture_that_may_still_be_merged():
  """A version of a later round settles it, as it does without pooling."""
  real = adoption._resolves

  def wrong(turn, capture, incoming):
    with replace(type(turn.settings), 'pools', False):
      return real(turn, capture, incoming)

  with replace(adoption, '_resolves', wrong):
    yield


@bug
def let_the_progress_go_back():
  with replace(m.Progress, 'at_least', lambda self, other: other):
    yield


@bug
def stop_the_progress_between_updates():
  def wrong(turn):
    state = turn.state
    if state.pace is None:
      return None
    turn.set(progress=state.progress.at_least(state.pace.progress))
    return turn.state.progress

  with replace(progress, 'advance', wrong):
    yield


@bug
def read_the_samples_that_were_left_to_others():
  real = samples_lib.next_samples

  def wrong(turn):
    account, found = turn.state.account, real(turn)
    return None if account.offered and account.skips else found

  with replace(samples_lib, 'next_samples', wrong):
    yield


# Recovery.


def _choices(wrong):
  return replace(fetching, '_choice', wrong)


@bug
def trust_an_unconfirmed_anchor():
  """The newest anchor of anybody is taken back, on the tape or not."""
  real = fetching._choice

  def wrong(turn, fragment):
    answers = record.get(turn).answers
    held = [
      (x.versions[fragment], x.digests[fragment], island)
      for island, x in sorted(answers.items())
      if x.versions
    ]
    if not held:
      return real(turn, fragment)
    version, digest, island = max(held)
    made = tape_reader.Made(version, digest)
    return fetching._Choice(made, actions.ANCHOR, (island,))

  with _choices(wrong):
    yield


@bug
def take_back_too_old_a_version():
  """The oldest version that somebody holds is taken back."""
  real = fetching._choice

  def wrong(turn, fragment):
    state = record.get(turn)
    history = state.memory.history
    for made in history[fragment]:
      short = list(history)
      short[fragment] = (made,)
      memory = state.memory._replace(history=tuple(short))
      record.put(turn, memory=memory)
      choice = real(turn, fragment)
      record.put(turn, memory=state.memory)
      if choice is not None:
        return choice
    return None

  with _choices(wrong):
    yield


@bug
def recover_without_waiting():
  """The first answer decides; others may hold newer versions."""
  with replace(
    fetching, '_complete', lambda turn: bool(record.get(turn).answers)
  ):
    yield


@bug
def keep_the_count_of_what_was_lost():
  """Merges that a restart lost still count as merged."""
  real = tape_reader.taken_back

  def wrong(memory, *args):
    return real(memory, *args)._replace(
      merged=memory.merged, merges=memory.merges
    )

  with replace(tape_reader, 'taken_back', wrong):
    yield


@bug
def reuse_the_syncers_incarnation():
  """A restarted syncer speaks as its predecessor. It is the tape's to know."""
  real = tape_reader.read_tape

  def wrong(settings, lines):
    memory = real(settings, lines)
    return memory._replace(incarnation=max(0, memory.incarnation - 1))

  with replace(tape_reader, 'read_tape', wrong):
    yield


@bug
def admit_without_ending_the_old_one():
  """A rejoined island's old books are forgotten."""
  with replace(accounting, 'end_incarnation', lambda turn, old: None):
    yield


@bug
def forget_stale_values_in_a_copy():
  """The columns keep their old values for the changes of earlier events."""
  real = columns.Islands.__init__

  def wrong(self, before):
    real(self, before)
    for column in self.columns.values():
      column.stale.clear()

  with replace(columns.Islands, '__init__', wrong):
    yield
