"""The interface of an island's policy, which decides when it captures and waits."""

import abc
from typing import NamedTuple

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island import state as i
from diloco_jax.protocol.island.turn import Turn


class Wait(NamedTuple):
  """Why an island may not take its next step.

  Attributes:
    slot: The slot whose merge it needs, or -1 if it waits for the end of the run.
  """

  slot: int = -1


class Policy(abc.ABC):
  """The decisions of `step.on_boundary` and `machine` that depend on the mode.

  An argument `before` is the island's state at the start of the event.
  """

  @abc.abstractmethod
  def admits(
    self, turn: Turn, before: i.IslandState, held: i.Held, incoming: i.Incoming
  ) -> bool:
    """Returns whether a prepared version is adopted at this step boundary."""

  def scheduled_captures(self, turn: Turn) -> list[a.CaptureOrder]:
    """Returns the captures that are due without a pull."""
    return []

  @abc.abstractmethod
  def wait(self, turn: Turn, before: i.IslandState) -> Wait | None:
    """Returns what the next step has to wait for, if anything."""

  @abc.abstractmethod
  def declare(
    self, turn: Turn, before: i.IslandState, plan: a.StepPlan, wait: Wait | None
  ) -> None:
    """Sets the state that the island reports, and reports it if that is urgent."""

  @abc.abstractmethod
  def on_pull(self, turn: Turn, pull: m.Pull) -> None:
    """Answers a pull, now or at the next step boundary."""

  @abc.abstractmethod
  def on_start(self, turn: Turn, fragment: int) -> None:
    """Forgets the exchange of a fragment when the syncer admits the island again."""

  def report_state(
    self, turn: Turn, wait: Wait | None, *, has_news: bool
  ) -> None:
    """Reports at once if the island begins or ends a wait, or has other news."""
    state = turn.state
    new, slot = (m.TRAINING, -1) if wait is None else (m.WAITING, wait.slot)
    turn.set(state=new, waiting_slot=slot)
    if has_news or (state.state, state.waiting_slot) != (new, slot):
      turn.report()
