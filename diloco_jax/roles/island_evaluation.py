"""An island evaluates the global model on its own devices, between two steps.

Its anchors are the model that an evaluator would hold. The syncer lets one island
do this, and another one when that has left. Where sites have their own data, it
lets one island of each site.
"""

from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
import contextlib
import functools
import json
import math
import pathlib
import threading
import time

import jax
import numpy as np

from diloco_jax.config.schema import RunConfig
from diloco_jax.host import heartbeat
from diloco_jax.host import placing
from diloco_jax.island.hook import Island
from diloco_jax.island.multihost import group
from diloco_jax.protocol import messages as m
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import evaluator as evaluator_role
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.method import callbacks
from diloco_jax.runs.saved_models import tensor_list
from diloco_jax.storage import named
from diloco_jax.storage import parameters
from diloco_jax.storage import structure
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis import sites
from diloco_jax.training.model_evaluation import Occasion
from diloco_jax.training.trainer import Trainer
from diloco_jax.transport import attachments


@contextlib.contextmanager
def _tolerated(is_alone: bool) -> Iterator[None]:
  """Lets an island of one process train on after a failed evaluation."""
  try:
    yield
  except evaluator_role.AbandonedError:
    pass
  except Exception as error:
    if not is_alone:  # The other processes would be in other collectives.
      raise
    evaluator_role.warn_of_failure(error)


def follow(
  trainer: Trainer,
  task: Task,
  link: group.Link,
  params: PyTree,
  tokens: int,
  occasion: Sequence[int],
) -> None:
  """Takes part in an evaluation, in any process but the first."""

  def between() -> None:
    if group.receive(link.orders)['abandons']:
      raise evaluator_role.AbandonedError

  with _tolerated(is_alone=False):
    step, is_final = occasion
    state = trainer.state_for(params, between, Occasion(step, bool(is_final)))
    evaluator_role.measure(
      trainer, task, params, tokens, state=state, between=between
    )


class Schedule:
  """Decides when an island evaluates, and sends the results to the syncer."""

  def __init__(
    self,
    run: RunConfig,
    task: Task,
    trainer: Trainer,
    island: Island,
    *,
    sender: attachments.Sender,
    peers: group.Peers,
    on_progress: Callable[[], None],
    should_leave: Callable[[], str],
    site: str = '',
    workdir: pathlib.Path | None = None,
    evaluates_finally: bool = True,
  ):
    self._site = site
    self._workdir, self._evaluates_finally = workdir, evaluates_finally
    self._callback = callbacks.Callback(run)
    self._state: PyTree = None  # The model state of the last evaluation.
    self._first_loss: float | None = None  # Of the site.
    self._is_over = False
    self._metrics, self._limits = run.metrics, run.sync.limits
    self._task, self._trainer, self._island = task, trainer, island
    self._sender, self._peers = sender, peers
    self._on_progress, self._should_leave = on_progress, should_leave
    self._cost_s: float | None = None  # Of the last evaluation and its upload.
    self._ended_at = self._advanced_at = time.monotonic()
    self._step = island.global_step
    self._claim: futures.Future[str] | None = None
    self._sending = threading.Thread()

  def _is_due(self) -> bool:
    metrics, island, cost_s = self._metrics, self._island, self._cost_s
    if every := metrics.eval_every_steps:
      return island.global_step // every > self._step // every
    if island.global_step == self._step:  # The run has made no progress since.
      return False
    if cost_s is None:  # A token takes about as long as in training.
      steps = (
        metrics.eval_tokens
        * island.finished_step
        / max(1, island.finished_tokens)
      )
      cost_s = steps * island.step_time_s
    waited_s = time.monotonic() - self._ended_at
    return metrics.eval_every_s > 0 and waited_s >= evaluator_role.pause_s(
      metrics, cost_s
    )

  def begin(self) -> None:
    """Evaluates the model that a site starts with, unless the syncer has that."""
    if self._site:
      with self._paused():
        try:
          self._first_loss = float(self._ask(attachments.SITE, self._site))
        except ValueError:
          self._evaluate(final=False)

  def after_step(self) -> None:
    """Evaluates if that is due, and the syncer has chosen this island."""
    if self._claim is None:
      if not self._sending.is_alive() and self._is_due():
        self._claim = self._sender.post(
          self._island.index, attachments.CLAIM, self._site
        )
    elif self._claim.done():
      is_chosen, self._claim = not self._claim.result(), None
      self._step, self._ended_at = self._island.global_step, time.monotonic()
      if is_chosen:
        with self._paused():
          self._evaluate(final=False)

  def finish(self) -> None:
    """Does the final evaluation, for which the syncer waits."""
    with self._paused():
      self._is_over = True
      self._wait_for_sending()
      if self._should_leave() or not (self._site or self._evaluates_finally):
        return
      if self._site or not self._ask(attachments.CLAIM, ''):
        self._evaluate(final=True)
        self._wait_for_sending()
        self._send_model_state()

  def _send_model_state(self) -> None:
    """Sends statistics such as BatchNorm's, which only a site's data can give."""
    trainer = self._trainer
    _, _, shapes = trainer.carry
    if not (self._site and self._peers.is_alone and jax.tree.leaves(shapes)):
      return
    values = named.named(self._state)
    state = jax.tree.unflatten(jax.tree.structure(shapes), values.values())
    arrays = map(np.array, values.values())
    self._ask(attachments.SITE_STATE, structure.to_json(state), *arrays)

  def _wait_for_sending(self) -> None:
    while self._sending.is_alive() and not self._should_leave():
      self._sending.join(0.5)

  def _ask(self, kind: str, text: str, *arrays: np.ndarray) -> str:
    """Returns the answer, or ASK_AGAIN once nothing has moved for too long."""
    answer, sent = self._sender.post(self._island.index, kind, text, arrays), -1
    while sent != (sent := self._sender.traffic().bulk_out):
      self._advanced_at = time.monotonic()
      with contextlib.suppress(TimeoutError):
        return answer.result(self._limits.leave_s)
    return attachments.ASK_AGAIN

  @contextlib.contextmanager
  def _paused(self) -> Iterator[None]:
    """Keeps the lease and the heartbeat for as long as batches complete."""

    def show() -> None:
      if time.monotonic() - self._advanced_at < self._limits.compiling_s:
        self._on_progress()
        self._island.declare(m.SAVING)  # A change of state renews its limit.
        self._island.declare(m.EVALUATING)

    self._advanced_at = time.monotonic()
    show()
    with heartbeat.repeated(show, 2.0), _tolerated(self._peers.is_alone):
      yield
    self._island.end_pause()

  def _between(self) -> None:
    self._advanced_at, abandons = time.monotonic(), bool(self._should_leave())
    self._peers.order(group.GO_ON, abandons=abandons)
    if abandons:
      raise evaluator_role.AbandonedError

  def _measure(
    self, model: PyTree, occasion: Occasion, tokens: int
  ) -> dict[str, float]:
    trainer = self._trainer
    given = self._peers.give(
      named.named(model), named.leaves_by_name(trainer.param_shardings)
    )
    self._peers.order(
      group.EVALUATE, given=given, tokens=tokens, occasion=list(occasion)
    )
    params = trainer.put(model)
    self._state = trainer.state_for(params, self._between, occasion)
    return evaluator_role.measure(
      trainer,
      self._task,
      params,
      tokens,
      state=self._state,
      between=self._between,
    )

  def _tell(self, step: int, measured: dict[str, float], final: bool) -> None:
    loss = measured['sample_loss']
    first, who = self._first_loss, f'island {self._island.index}'
    self._first_loss = loss if first is None else first
    before = '' if first is None else f' (it began at {first:.4f})'
    text = f'{who}: held-out loss {loss:.4f} at step {step}{before}'
    if measured['loss'] != loss:
      text += (
        ' on the small sample of the periodic evaluations, and'
        f' {measured["loss"]:.4f} on {measured["tokens"]:,} tokens'
      )
    logs.remark('evaluation', text)
    if (
      final
      and first is not None
      and (text := sites.worsening(who, first, loss))
    ):
      logs.tell(logs.WARNING, text)

  def _exact(self, step: int, received: PyTree) -> PyTree:
    """Returns the export if it is on this disk, because broadcasts may be lossy."""
    if self._workdir is None or RunDir(self._workdir).shards.exists():
      return received
    has_log = RunDir(self._workdir).syncer_tape.exists()
    if not has_log or evaluator_role.exported_step(self._workdir) != step:
      return received
    shapes = tensor_list.in_float32(self._trainer.param_shapes)
    return parameters.load(RunDir(self._workdir).model, shapes)

  def _evaluate(self, *, final: bool) -> None:
    metrics, began = self._metrics, time.monotonic()
    step, model = self._island.global_model()
    if final and not self._site:
      model = self._exact(step, model)
    logs.remark('evaluation', f'evaluating the global model of step {step}')
    measure = functools.partial(self._measure, model, Occasion(step, final))
    if self._site:
      measured = evaluator_role.measure_site(measure, metrics, final)
      self._tell(step, measured, final)
    else:
      measured, loss = evaluator_role.measure_comparably(
        measure, metrics, final
      )
      if loss != measured['loss']:
        measured['sample_loss'] = loss
    self._advanced_at = math.inf  # A callback cannot report its progress.
    with placing.on_host():
      measured = self._callback.on_evaluation(
        measured, step, model, self._trainer.frozen, self._state
      )
    self._advanced_at = time.monotonic()
    row: dict[str, object] = {x: measured.pop(x) for x in ('tokens', 'capped')}
    row |= {'global_step': step, 'final': final, 'metrics': measured}
    row |= {'site': self._site} if self._site else {}

    def send() -> None:
      if (
        self._ask(attachments.METRICS, json.dumps(row))
        == attachments.SEND_VALUES
      ):
        for k, x in enumerate(jax.tree.leaves(model)):
          # A site's uplink may be too slow for the end of the run to wait.
          is_late = self._site and self._is_over and not final
          if is_late or self._ask(attachments.VALUE, str(k), x):
            break
      self._ended_at = time.monotonic()
      self._cost_s = self._ended_at - began

    self._sending = threading.Thread(
      target=send, name='evaluation', daemon=True
    )
    self._sending.start()
