"""Handles the attachments that islands send to a running syncer."""

from collections.abc import Callable, Sequence
from concurrent import futures
import functools
import json
import math
import pathlib
import shutil

import jax
import numpy as np

from diloco_jax.config import serialization
from diloco_jax.host.clock import Clock
from diloco_jax.protocol import messages as m
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import EVALUATOR
from diloco_jax.run_dir import SITES
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.corpus import data_check
from diloco_jax.runs.saved_models import best_model
from diloco_jax.runs.saved_models import model_state
from diloco_jax.sites import rule_agreement
from diloco_jax.sites import trained_state
from diloco_jax.storage import arrays as arrays_lib
from diloco_jax.storage import structure
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.analysis import sites
from diloco_jax.telemetry.analysis.live_reader import RunView
from diloco_jax.telemetry.metrics import MetricsWriter
from diloco_jax.transport import attachments
from diloco_jax.transport import base as transport

_METRICS_MAX, _NAME_MAX = 256, 200


def unpacked(buffer: np.ndarray, like: jax.ShapeDtypeStruct) -> np.ndarray:
  """Copies an array out of a payload. Raises ValueError if it is unusable."""
  x: np.ndarray = buffer.copy().view(like.dtype).reshape(like.shape)
  if np.isnan(x).any():
    raise ValueError('an array with NaN')
  return x


def _tree(text: str, arrays: Sequence[np.ndarray]) -> PyTree:
  shapes, positions = structure.from_json(text)
  leaves, tree = jax.tree.flatten(shapes)
  values = map(unpacked, (arrays[k] for k in positions), leaves)
  return jax.tree.unflatten(tree, values)


def _site_losses(workdir: pathlib.Path) -> sites.Sites:
  shards = 1 + len(list(RunDir(workdir).shards.glob('[0-9]*')))
  return RunView(workdir, shards=shards).site_losses()


class _Candidate:
  """A new best model, which goes to disk as its tensors arrive."""

  def __init__(
    self,
    workdir: pathlib.Path,
    shapes: PyTree,
    step: int,
    losses: dict[str, float],
  ):
    self._folder = RunDir(workdir).incoming
    self._folder.mkdir(parents=True, exist_ok=True)
    self._shapes, self._structure = jax.tree.flatten(shapes)
    self._keep = functools.partial(
      best_model.keep, workdir, step=step, losses=losses
    )
    self._leaves: list[arrays_lib.Lazy] = []

  def add(self, number: int, buffer: np.ndarray) -> None:
    if number != len(self._leaves):
      raise ValueError('a tensor out of order')
    path, like = (
      self._folder / f'{number}.npy',
      self._shapes[number].update(dtype=np.float32),
    )
    np.save(path, unpacked(buffer, like))
    self._leaves.append(
      arrays_lib.Lazy(like.shape, like.dtype, functools.partial(np.load, path))
    )
    if len(self._leaves) == len(self._shapes):
      self._keep(jax.tree.unflatten(self._structure, self._leaves))
      shutil.rmtree(self._folder)


class Collector(transport.Wrapper):
  """A syncer's endpoint that answers attachments on a thread of its own."""

  def __init__(
    self,
    inner: transport.Endpoint,
    workdir: pathlib.Path,
    shapes: PyTree,
    clock: Clock,
    open_metrics: Callable[[], MetricsWriter],
    keeps_best: bool,
    on_line: Callable[[jsonl.Row], None] | None = None,
    is_healthy: Callable[[int], bool] = lambda island: True,
    rule_sketch: Callable[[], str | None] = lambda: None,
  ) -> None:
    super().__init__(inner)
    self._rule_sketch = rule_sketch
    self._is_healthy = is_healthy
    self._workdir, self._shapes, self._clock = workdir, shapes, clock
    self._open_metrics = open_metrics
    self._keeps_best = keeps_best
    self._on_line = on_line
    # The connection that evaluates for each site, or for the run under ''.
    self._chosen: dict[str, str] = {}
    # The sites that have evaluated the final model.
    self._finished: set[str] = set()
    # The losses that have arrived since the best model was last decided.
    self._losses: dict[str, float] = {}
    self._step = 0  # Of the newest of those.
    self._sites = _site_losses(workdir)
    self._candidates: dict[str, _Candidate] = {}  # At most one, by its sender.
    self._metrics: dict[str, MetricsWriter] = {}
    self._state_choice = trained_state.Choice()
    self._pool = futures.ThreadPoolExecutor(1, 'attachments')

  def _on_receive(self, item: transport.Incoming) -> transport.Incoming | None:
    match item:
      case transport.Delivery(
        peer, m.Attachment() as x, transport.Payload() as payload
      ):
        self._pool.submit(self._answer, peer, x, payload)
        return None
      case transport.PeerDown(peer):
        self._pool.submit(self._forget, peer)
    return item

  def _forget(self, peer: str) -> None:
    self._chosen = {
      k: x for k, x in self._chosen.items() if x != peer or k in self._finished
    }
    self._candidates.pop(peer, None)
    self._state_choice.forget(peer)

  def _answer(
    self, peer: str, message: m.Attachment, payload: transport.Payload
  ) -> None:
    answer, kind = '', payload.kind
    try:
      text, arrays = attachments.contents(payload)
      if kind == attachments.TENSORS:
        answer = structure.mismatch(structure.from_json(text)[0], self._shapes)
      elif kind == attachments.ISLAND_RULE:
        answer = rule_agreement.objection(
          self._workdir, self._rule_sketch(), text
        )
      elif kind == attachments.STATE:
        model_state.save_reported(self._workdir, _tree(text, arrays))
      elif kind == attachments.SITE_STATE:
        has_data = serialization.load(self._workdir).data.path
        if not has_data and data_check.trained_only_at_sites(self._workdir):
          model_state.save_reported(self._workdir, _tree(text, arrays))
      elif kind == attachments.STATE_OFFER:
        answer = self._state_choice.answer(
          peer, text, self._is_healthy(message.island)
        )
      elif kind == attachments.TRAINED_STATE:
        self._state_choice.receive(peer, _tree(text, arrays), self._workdir)
      elif kind == attachments.METRICS:
        answer = self._compare(
          peer, self._record(message.island, json.loads(text))
        )
      elif kind == attachments.SITE:
        self._chosen.setdefault(text[:_NAME_MAX], peer)
        first = self._sites.first_loss(text)
        answer = '' if math.isnan(first) else str(first)
      elif kind == attachments.CLAIM:
        if self._chosen.setdefault(text[:_NAME_MAX], peer) != peer:
          answer = attachments.ASK_AGAIN
      elif kind == attachments.VALUE and peer in self._candidates:
        self._candidates[peer].add(int(text), arrays[0])
      else:
        answer = attachments.ASK_AGAIN
    except Exception as error:  # Whatever an island sends, the run goes on.
      answer = f'{kind} not accepted: {error}'
    self.send(peer, m.Receipt(message.number, answer[:1000]))

  def _compare(self, peer: str, row: jsonl.Row) -> str:
    """Asks for the evaluated model if it is the best one for all present sites."""
    site, self._step = row.get('site', ''), row['global_step']
    if site and row['final']:
      self._chosen[site] = peer
    if self._chosen.get(site) != peer or (site and not self._step):
      return ''
    if row['final']:
      self._finished.add(site)
    if not site:
      losses = {'': row[sites.LOSS if sites.LOSS in row else 'eval_loss']}
      is_best = not self._sites.losses and losses[''] < best_model.kept_loss(
        self._workdir
      )
    else:
      self._losses[site] = row[sites.LOSS]
      waiting = (
        self._chosen.keys() - {''} - (self._finished or self._losses.keys())
      )
      if waiting or (row['final'] and self._has_export()):
        return ''
      losses, self._losses = self._losses, {}
      is_best = best_model.suits_sites(self._workdir, losses, self._sites)
    if not (is_best and self._keeps_best):
      return ''
    self._candidates = {
      peer: _Candidate(self._workdir, self._shapes, self._step, losses)
    }
    return attachments.SEND_VALUES

  def _has_export(self) -> bool:
    """Returns whether the syncer writes the whole final model itself."""
    return not RunDir(self._workdir).shards.exists()

  def _keep_final(self) -> None:
    losses = {k: x for k, x in self._losses.items() if k in self._finished}
    if losses and self._keeps_best and self._has_export():
      if best_model.suits_sites(self._workdir, losses, self._sites):
        best_model.keep(self._workdir, None, self._step, losses)

  def _record(self, island: int, sent: PyTree) -> jsonl.Row:
    step = min(abs(int(sent['global_step'])), 2**53)
    metrics = {scalars.EVAL + k: float(x) for k, x in sent['metrics'].items()}
    if len(metrics) > _METRICS_MAX or max(map(len, metrics)) > _NAME_MAX:
      raise ValueError(
        f'more than {_METRICS_MAX} metrics, or a name of more than {_NAME_MAX} characters'
      )
    row: jsonl.Row = dict(
      t_s=round(self._clock.now(), 3),
      global_step=step,
      **{'eval_loss': metrics['eval_loss'], 'eval_accuracy': None} | metrics,
      final=bool(sent['final']),
      **{
        k: kind(sent[k])
        for k, kind in (('tokens', int), ('capped', bool))
        if k in sent
      },
      island=island,
    )
    who = SITES if 'site' in sent else EVALUATOR
    if who == SITES:
      row['site'] = str(sent['site'])[:_NAME_MAX]
      self._sites.on_evaluation(row)
    if who not in self._metrics:
      self._metrics[who] = (
        MetricsWriter(RunDir(self._workdir).site_metrics)
        if who == SITES
        else self._open_metrics()
      )
    self._metrics[who].row(**row)
    if self._on_line is not None:
      self._on_line({**row, 'kind': 'eval'})
    return row

  def close(self) -> None:
    self._pool.shutdown()
    self._keep_final()
    for writer in self._metrics.values():
      writer.close()
    self._inner.close()
