"""Counts the work that each incarnation has trained, merged and lost (rule 11).

Trained work is always merged plus lost plus pending work. A closed round can still
merge the work of an incarnation that has ended, so the most recent of those stay in
`SyncerState.past`. The event log gets each one's totals when it is dropped from
there, or when the run ends.
"""

from collections.abc import Sequence

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import presence
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.protocol.syncer.turn import Turn


def on_report(turn: Turn, report: m.Report) -> None:
  turn.update_island(
    report.island,
    'totals',
    trained=report.trained_token_params,
    lost=report.lost_token_params,
    lost_steps=report.lost_steps,
    carried=report.carried_token_params,
  )


def _with_merged(island: s.Island, merged: int) -> s.Island:
  return island._replace(totals=island.totals._replace(merged=merged))


def on_committed(turn: Turn, given: Sequence[m.Contribution]) -> None:
  """Counts a merge of these contributions."""
  total = turn.state.totals.merged_token_params
  for c in given:
    work = c.c_tokens * turn.settings.sizes[c.fragment]
    total += work
    island = turn.islands[c.island]
    if island.incarnation == c.incarnation:
      turn.update_island(c.island, 'totals', merged=island.totals.merged + work)
    else:
      key = c.island, c.incarnation
      past = (
        _with_merged(x, x.totals.merged + work)
        if (x.id, x.incarnation) == key
        else x
        for x in turn.state.past
      )
      turn.set(past=tuple(past))
  turn.set(merges=turn.state.merges + 1)
  turn.update('totals', merged_token_params=total)


def restore_past(turn: Turn, past: Sequence[s.Island], forgotten: int) -> None:
  """Takes over the ended incarnations that the event log names."""
  turn.set(past=tuple(past))
  turn.update('totals', forgotten_token_params=forgotten)


def on_recovered(turn: Turn, memory: tape_reader.Memory) -> None:
  """Counts only the merges that have survived a restart of the syncer."""

  def recounted(x: s.Island) -> s.Island:
    return _with_merged(x, memory.merged.get((x.id, x.incarnation), 0))

  turn.set(merges=memory.merges, past=tuple(map(recounted, turn.state.past)))
  turn.update('totals', merged_token_params=sum(memory.merged.values()))
  for island in list(turn.islands.values()):
    turn.put_island(recounted(island))


def end_incarnation(turn: Turn, old: s.Island) -> None:
  """Moves an incarnation to the past, and logs the totals of those that drop out."""
  turn.note('ended', island=old.id, incarnation=old.incarnation, **books(old))
  past = (*turn.state.past, presence.ended(old))
  oldest = past[: -turn.limits.past_max]
  note_totals(turn, oldest)
  forgotten = turn.state.totals.forgotten_token_params
  forgotten += sum(x.totals.trained - x.totals.carried for x in oldest)
  restore_past(turn, past[-turn.limits.past_max :], forgotten)


def books(island: s.Island) -> dict[str, int]:
  """The last known books of an incarnation, for a syncer that comes back."""
  return {
    'step': island.report.step,
    'tokens': island.report.tokens,
    'trained': island.totals.trained,
    'lost': island.totals.lost,
    'lost_steps': island.totals.lost_steps,
    'first_step': island.admission.first_step,
    'carried': island.totals.carried,
  }


def note_totals(turn: Turn, islands: Sequence[s.Island]) -> None:
  """Logs final totals. Work that a successor has restored counts as its own."""
  everyone = (*turn.state.past, *turn.islands.values())
  carried: dict[tuple[int, int], int] = {}
  by_successor: dict[int, int] = {}
  for x in sorted(everyone, key=lambda x: x.incarnation, reverse=True):
    carried.setdefault((x.id, x.incarnation), by_successor.get(x.id, 0))
    if x.totals.trained or x.totals.merged:  # Otherwise it never reported.
      by_successor[x.id] = x.totals.carried
  for x in islands:
    _note_total(turn, x, carried.get((x.id, x.incarnation), 0))


def _note_total(turn: Turn, island: s.Island, carried: int) -> None:
  lost = island.totals.lost
  # An island that died may have given steps that it had not reported yet.
  trained = max(island.totals.trained, island.totals.merged + lost)
  carried = min(carried, trained - island.totals.merged - lost)
  turn.note(
    'island_total',
    island=island.id,
    incarnation=island.incarnation,
    steps=island.report.step - island.admission.first_step,
    tokens=island.report.tokens,
    trained_token_params=trained - carried,
    merged_token_params=island.totals.merged,
    lost_token_params=lost,
    pending_token_params=trained - carried - island.totals.merged - lost,
    lost_steps=island.totals.lost_steps,
    alive=turn.islands.get(island.id) is island and island.status != s.LAPSED,
  )
