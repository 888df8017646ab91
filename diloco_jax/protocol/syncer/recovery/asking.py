"""Asks the islands which version of each fragment they hold.

The syncer first logs its new incarnation. An island that answers then ignores earlier
syncers, so its answer stays true until the recovery is over.
"""

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import presence
from diloco_jax.protocol.syncer import reports
from diloco_jax.protocol.syncer.recovery import fetching as fetching_lib
from diloco_jax.protocol.syncer.recovery import members
from diloco_jax.protocol.syncer.recovery import record
from diloco_jax.protocol.syncer.turn import Turn


def begin(turn: Turn) -> None:
  """The incarnation is durable before anybody hears of it."""
  record.put(turn, since=turn.now)
  members.remember(turn)
  turn.act(
    a.WriteTape(
      key=f'recovering:{turn.state.incarnation}',
      fields=(('incarnation', turn.state.incarnation),),
    )
  )


def on_durable(turn: Turn) -> None:
  record.put(turn, durable=True)
  ask_all(turn)


def ask_all(turn: Turn) -> None:
  for index in sorted(turn.islands):
    ask(turn, index)


def on_message(turn: Turn, peer: str, message: m.Message) -> None:
  """Handles the messages of a recovery. Islands repeat any others after it."""
  match message:
    case m.Report():
      on_report(turn, peer, message)
    case m.Anchors():
      on_anchors(turn, message)
    case m.AnchorValue():
      fetching_lib.on_anchor_value(turn, message)
    case _:
      turn.release(getattr(message, 'payload', 0))


def on_report(turn: Turn, peer: str, report: m.Report) -> None:
  """An island that trained through the outage is there again."""
  island = turn.islands.get(report.island)
  if island is None or report.incarnation > island.incarnation:
    return
  if report.incarnation < island.incarnation:
    turn.send(
      peer, m.Superseded(island=island.id, incarnation=island.incarnation)
    )
    return
  reports.on_heartbeat(turn, island.id)
  if peer != island.peer:
    presence.set_connection(turn, island.id, peer)
    record.put(
      turn,
      asked={k: v for k, v in record.get(turn).asked.items() if k != island.id},
    )
  ask(turn, island.id)


def ask(turn: Turn, index: int) -> None:
  """Ask for the anchors, again if it was not answered."""
  state = record.get(turn)
  island = turn.islands[index]
  if not state.durable or not island.peer or island.is_evaluator:
    return
  if index in state.answers or not island.admission.admitted:
    return
  at = state.asked.get(index)
  if at is not None and turn.now - at < turn.limits.resend_floor_s:
    return
  record.put(turn, asked={**state.asked, index: turn.now})
  turn.send(
    island.peer,
    m.AskAnchors(
      island=index,
      incarnation=island.incarnation,
      syncer_incarnation=turn.state.incarnation,
    ),
  )


def on_anchors(turn: Turn, answer: m.Anchors) -> None:
  island = turn.islands.get(answer.island)
  state = record.get(turn)
  usable = (
    island is not None
    and answer.incarnation == island.incarnation
    and answer.syncer_incarnation == turn.state.incarnation
    and len(answer.versions) in (0, turn.settings.fragments)
    and len(answer.versions) == len(answer.digests)
  )
  if not usable:
    turn.refuse('anchors')
    return
  record.put(turn, answers={**state.answers, answer.island: answer})


def forget(turn: Turn, index: int) -> None:
  """An incarnation is over: what it answered does not count.

  Its successor is waited for as everybody was: it may hold newer anchors than
  those that are being fetched.
  """
  state = record.get(turn)
  record.put(
    turn,
    deciding=False,
    answers={k: v for k, v in state.answers.items() if k != index},
    asked={k: v for k, v in state.asked.items() if k != index},
    fetching={k: v for k, v in state.fetching.items() if v.island != index},
    failed=frozenset(x for x in state.failed if x[1] != index),
  )
