"""Brings one island's model state to the syncer, for evaluations and `load`.

Model state is never merged. Every island offers its own whenever an evaluation, a
milestone or a checkpoint is due, and the syncer takes that of the first healthy
one to offer, for as long as it stays healthy and connected. At the end of a run, it
takes that of the healthy island with the most steps (see `island_health`), and also
averages those of all.
"""

from concurrent import futures
import json
import math
import pathlib
import time

from diloco_jax.config.schema import RunConfig
from diloco_jax.island.hook import Island
from diloco_jax.protocol.syncer import state as s
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.saved_models import island_health
from diloco_jax.runs.saved_models import model_state
from diloco_jax.storage import structure
from diloco_jax.training import running_statistics
from diloco_jax.transport import attachments


def _standing(island: s.Island) -> island_health.Trend:
  steps = island.report.step
  if losses := island.health.losses:
    return island_health.Trend(steps, losses.mean, losses.first, losses.best)
  return island_health.Trend(steps)


def is_healthy(syncer: s.SyncerState, index: int) -> bool:
  """Returns whether an island is healthy by the reports that the syncer has."""
  present = (s.LIVE, s.QUARANTINED, *[s.LEFT] * syncer.is_ending)
  standings = {
    x.id: _standing(x)
    for x in syncer.islands.values()
    if not x.is_evaluator and (x.status in present or x.id == index)
  }
  return index not in standings or index in island_health.healthy(standings)


class Choice:
  """The syncer's choice among the offers."""

  def __init__(self) -> None:
    self.peer = ''  # The connection whose state is wanted.
    self._final: tuple[bool, int] | None = (
      None  # Health and steps, of the best.
    )
    self._ending: dict[
      str, int
    ] = {}  # The steps of those whose last state is due.
    self._chosen: PyTree = None
    self._mean: tuple[int, PyTree] = 0, None  # With the steps of its islands.

  def answer(self, peer: str, offer: str, is_healthy: bool = True) -> str:
    steps, is_final = json.loads(offer)
    if is_final and steps:
      self._ending[peer] = steps
      if self._final is None or (is_healthy, steps) > self._final:
        self._final = is_healthy, steps
        self.peer = peer
    elif self._final is None:
      if not is_healthy:
        self.forget(peer)
      elif not self.peer:
        self.peer = peer
    is_wanted = peer == self.peer or peer in self._ending
    return attachments.SEND_VALUES if is_wanted else ''

  def receive(self, peer: str, state: PyTree, workdir: pathlib.Path) -> None:
    """Stores the chosen island's state, and the mean of the final ones so far."""
    if steps := self._ending.pop(peer, 0):
      parts = [x for x in (self._mean, (steps, state)) if x[0]]
      self._mean = self._mean[0] + steps, running_statistics.mean_of(parts)
    if peer == self.peer or self._chosen is None:
      self._chosen = state
    if peer == self.peer or steps:
      model_state.save_trained(workdir, self._chosen, self._mean[1])

  def forget(self, peer: str) -> None:
    if peer == self.peer:
      self.peer = ''


class Offers:
  """An island's offers. Only the last one waits for the syncer."""

  def __init__(
    self,
    run: RunConfig,
    island: Island,
    sender: attachments.Sender,
    workdir: pathlib.Path | None,
  ):
    self._run = run
    self._island = island
    self._sender = sender
    self._workdir = workdir
    intervals = run.checkpoint.every_s, run.metrics.eval_every_s
    # Half an interval lets the first evaluation find a state.
    self._every_s = min(filter(None, intervals), default=math.inf) / 2
    self._offered_at = time.monotonic()
    self._first_step = self._offered_step = island.global_step
    self._answer: futures.Future[str] | None = None

  def after_step(self) -> None:
    if self._answer is None:
      if self._is_due():
        self._answer = self._offer(is_final=False)
    elif self._answer.done():
      is_wanted = self._answer.result() == attachments.SEND_VALUES
      self._answer = self._send() if is_wanted else None

  def finish(self) -> None:
    if self._workdir is not None and RunDir(self._workdir).joined.exists():
      model_state.save_trained(self._workdir, self._island.extra['state'])
    answer = self._offer(is_final=True)
    self._sender.flush(self._run.sync.limits.leave_s)
    if answer.done() and answer.result() == attachments.SEND_VALUES:
      self._send()
      self._sender.flush(self._run.sync.limits.saving_s)

  def _is_due(self) -> bool:
    steps = self._island.global_step - self._offered_step
    if steps < self._run.sync.period:  # No parameter is sent more often.
      return False
    own_steps = self._island.global_step - self._first_step
    if 2 * steps >= own_steps:
      return True  # The state changes fastest while a run is young.
    if 0 < self._run.metrics.eval_every_steps <= 2 * steps:
      return True
    every = self._run.checkpoint.keep_every
    if every and -self._island.global_step % every <= 2 * self._run.sync.period:
      return True  # The next milestone stores it.
    return time.monotonic() - self._offered_at >= self._every_s

  def _offer(self, *, is_final: bool) -> futures.Future[str]:
    self._offered_at = time.monotonic()
    self._offered_step = self._island.global_step
    offer = json.dumps([self._island.finished_step, is_final])
    return self._sender.post(self._island.index, attachments.STATE_OFFER, offer)

  def _send(self) -> futures.Future[str]:
    values = model_state.on_host(self._island.extra['state'])
    return self._sender.post(
      self._island.index,
      attachments.TRAINED_STATE,
      structure.to_json(values),
      list(values.values()),
    )
