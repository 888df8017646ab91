"""Warns of a loss spike, and names the saved state from which to avoid it."""

from collections.abc import Callable
import contextlib
import pathlib

from diloco_jax.config import resume
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import UserError
from diloco_jax.host.fs import disk
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import state as s
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.saved_models import saved_states
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis import spikes
from diloco_jax.telemetry.jsonl import Row
from diloco_jax.transport import base as transport


class Watch:
  """Prints the warnings. Its methods return fields for the syncer's metrics."""

  def __init__(self, run: RunConfig, workdir: pathlib.Path) -> None:
    self._workdir = workdir
    self._detector = spikes.Detector(run.sync.period)
    with contextlib.suppress(OSError, ValueError, TypeError):
      self._detector.restore(RunDir(workdir).spike.read_text('utf-8'))

  def add(
    self, island: int, incarnation: int, step: int, loss: float, data: str = ''
  ) -> Row:
    """Takes the arguments of `Detector.add`."""
    spike = self._detector.add(island, incarnation, step, loss, data)
    if spike is None:
      return {}
    with contextlib.suppress(OSError):  # A warning must not end the run.
      disk.write_atomic(RunDir(self._workdir).spike, self._detector.to_json())
    steps = f'since global step {spike.first_step}'
    if spike.is_abandoned:
      steps += f', and was still high at step {spike.last_step}, when that data was last seen'
    elif spike.is_over:
      steps = f'from global step {spike.first_step} to {spike.last_step}, and has recovered'
    logs.tell(
      logs.WARNING,
      f'loss spike: the training loss has risen from {spike.usual_loss:.4g} to'
      f' {spike.loss:.4g} on {logs.islands_text(spike.islands)} {steps}. {self._advice(spike)}',
      spike._asdict(),
    )
    return {'spike': spike._asdict()}

  def on_loss(
    self, state: s.SyncerState, island: int, incarnation: int, loss: float
  ) -> Row:
    """Like `add`, given the state of a syncer."""
    account = state.ledger.accounts.get(island)
    if (
      account is None
      or account.incarnation != incarnation
      or state.phase != s.OPEN
    ):
      return {}
    return self.add(island, incarnation, state.global_step, loss, account.key)

  def _advice(self, spike: spikes.Spike) -> str:
    earlier = []
    with contextlib.suppress(
      OSError, UserError
    ):  # A warning must not end the run.
      earlier = [
        x
        for x in saved_states.listed(self._workdir)
        if x.step < spike.first_step
      ]
    if not earlier:
      return (
        'No saved state precedes it; checkpoint.keep_every keeps milestones'
      )
    last = earlier[-1]
    text = f'To go back to step {last.step}, add {resume.branch_flags(self._workdir, last.step)}'
    if spike.is_over:
      text += f' --config.data.skip_steps={spike.last_step - last.step}'
    kept = [x.step for x in earlier if x.kind == saved_states.MILESTONE]
    if last.step not in kept:
      other = f'; the milestone of step {kept[-1]} stays' if kept else ''
      text += f' (the run will replace this {last.kind}{other})'
    return text


class Reports(transport.Wrapper):
  """A syncer's endpoint that passes on the report of each new step's loss."""

  def __init__(
    self, inner: transport.Endpoint, on_loss: Callable[[int, int, float], None]
  ) -> None:
    super().__init__(inner)
    self._on_loss = on_loss
    self._steps: dict[
      str, int
    ] = {}  # By peer, because heartbeats repeat a loss.

  def _on_receive(self, item: transport.Incoming) -> transport.Incoming:
    match item:
      case transport.Delivery(peer, m.Report() as x) if x.loss is not None:
        if self._steps.get(peer) != x.step:
          self._steps[peer] = x.step
          self._on_loss(x.island, x.incarnation, x.loss)
      case transport.PeerDown(peer):
        self._steps.pop(peer, None)
    return item
