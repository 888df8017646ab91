"""Attends to the wall clock during a virtual run: signals, checkpoints and progress."""

import time

from diloco_jax.protocol import actions as a
from diloco_jax.protocol.syncer import state as s
from diloco_jax.runtimes.virtual.checkpoints import Checkpoints
from diloco_jax.runtimes.virtual.checkpoints import is_between_states
from diloco_jax.runtimes.virtual.checkpoints import reached_step
from diloco_jax.runtimes.virtual.contents import Contents
from diloco_jax.runtimes.virtual.engine.observer import Observer
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.runtimes.virtual.records import Records
from diloco_jax.telemetry import logs

PROGRESS_EVERY_S = 30.0


class Supervisor(Observer):
  """Acts between two events, so that it changes nothing in the simulated world."""

  def __init__(
    self, contents: Contents, records: Records, checkpoints: Checkpoints | None
  ) -> None:
    self._contents = contents
    self._records = records
    self._checkpoints = checkpoints
    self._merges_at_stop: int | None = None
    self._is_urgent = False
    self._first: tuple[float, int] | None = None  # A time and its global step.
    self._told_at = time.monotonic()

  @property
  def is_stopping(self) -> bool:
    return self._merges_at_stop is not None

  def stop(self, world: World, *, is_urgent: bool = False) -> None:
    """Has the run save and raise KeyboardInterrupt. A signal handler may call it.

    Data parallelism first publishes its model, unless the stop is urgent and a
    checkpoint will keep its steps.
    """
    self._is_urgent |= is_urgent
    if not self.is_stopping:
      self._merges_at_stop = world.syncer.state.merges
      world.kernel.after(0.0, self._stop_if_ready, world)

  def _must_continue(self, world: World) -> bool:
    """Returns whether stopping now would lose what the run has trained."""
    if world.syncer.state.phase in (s.DRAINING, s.EXPORTING):
      # The final merges cannot be saved, so the run finishes instead.
      return True
    if not world.settings.data_parallel:
      return False
    if self._checkpoints is None or not self._is_urgent:
      return bool(world.syncer.state.merges == self._merges_at_stop)
    return is_between_states(world)

  def _stop_if_ready(self, world: World) -> None:
    if world.finished:
      return
    if self._must_continue(world):
      world.kernel.after(
        world.scenario.compute.step_s / 2, self._stop_if_ready, world
      )
      return
    self.save_before_ending(world)
    raise KeyboardInterrupt

  def save_before_ending(self, world: World) -> None:
    if self._checkpoints is None:
      return
    if self._checkpoints.save(world, self._contents, self._records):
      step = reached_step(world)
      text = f'saved a checkpoint at step {step}; repeat the command to resume'
    else:
      text = 'this step cannot be saved, so a resume begins at an earlier one'
    logs.remark('checkpoint', text)

  def on_react(
    self,
    world: World,
    who: str,
    life: int,
    old: object,
    event: object,
    new: object,
    actions: tuple[a.Action, ...],
  ) -> None:
    if type(event) is not a.StepsFinished:
      return
    now = time.monotonic()
    if self._first is None:
      self._first = now, reached_step(world)
    if now - self._told_at >= PROGRESS_EVERY_S:
      self._told_at = now
      logs.remark('progress', self._progress(world, now))
    if self._checkpoints is not None and self._checkpoints.is_due:
      world.kernel.after(0.0, self._save_if_due, world)

  def _save_if_due(self, world: World) -> None:
    if self._checkpoints is not None and self._checkpoints.is_due:
      self._checkpoints.start(world, self._contents, self._records)

  def _progress(self, world: World, now: float) -> str:
    assert self._first is not None
    state, (began, first_step) = world.syncer.state, self._first
    step, live = (
      reached_step(world),
      [x for x in world.islands.values() if x.alive],
    )
    parts = [f'step {step}/{state.length}', f'{len(live)} islands']
    if losses := [x.state.loss for x in live if x.state.loss is not None]:
      parts.append(f'training loss {sum(losses) / len(losses):.4g}')
    parts.append(f'{logs.duration_text(world.kernel.now)} simulated')
    if step > first_step and state.end_step is not None:
      steps_left = max(0, state.end_step - step)
      left_s = (now - began) * steps_left / (step - first_step)
      parts.append(f'about {logs.duration_text(left_s)} of wall time left')
    return ', '.join(parts)
