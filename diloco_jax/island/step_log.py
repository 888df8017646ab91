"""Logs an island's finished steps, and judges them by their losses.

A step is *skipped* if its loss is not finite while the parameters are. The island is
*unhealthy*, for good, once its parameters or a message are not finite, or it skips too
many steps in a row. Only the training thread calls this, and another writes the rows.
"""

import logging
import math

import numpy as np

from diloco_jax.island.inflight import Mark
from diloco_jax.pytrees import PyTree
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.metrics import IslandMetrics
from diloco_jax.training import skipping


class StepLog:
  """The record of one incarnation's steps.

  Attributes:
    logged_step: The newest step that has a row.
    skips: The skipped steps.
    is_unhealthy: Whether the island must leave without saving.
  """

  def __init__(self) -> None:
    self.logged_step = 0
    self.skips = skipping.Skips()
    self.is_unhealthy = False
    self._rows: IslandMetrics | None = None
    self._has_warned = False  # That metrics are not logged.

  def open(self, rows: IslandMetrics | None, step: int) -> None:
    """Logs the steps after this one, or discards them without a warning."""
    self._rows = rows or self._rows
    self._has_warned, self.logged_step = True, step

  def accept(self, metrics: scalars.Scalars | None) -> scalars.Scalars | None:
    """Returns a copy of a step's metrics, because a loop may reuse its dict."""
    if metrics is None:
      return None
    scalars.check(metrics)
    if metrics and not self._has_warned:
      self._has_warned = True
      logging.warning('metrics are not logged: pass a workdir to connect')
    return dict(metrics)

  def judge(self, mark: Mark, island: int, params: PyTree) -> None:
    """Judges a step by its loss, which the device has already computed."""
    if not mark.is_loss or self.is_unhealthy:
      return
    if math.isfinite(np.asarray(mark.scalar)):
      self.skips.applied()
      return
    where = skipping.describe(island, mark.step, mark.samples)
    if not skipping.are_finite(params):
      self._give_up(
        f'{where}: the loss and the parameters are not finite; a training loop'
        ' of your own can skip such updates with optax.apply_if_finite'
      )
      return
    if self._rows is not None:
      self._rows.skip(mark.step, mark.samples)
    try:
      self.skips.skipped(where)
    except skipping.DivergedError as error:
      self._give_up(str(error))

  def _give_up(self, reason: str) -> None:
    self.is_unhealthy = True
    logs.tell(logs.WARNING, reason)

  def add(self, step: int, **fields: PyTree) -> None:
    """Logs a step, with the arguments of `IslandMetrics.step`."""
    if self._rows is not None:
      self.logged_step = step
      self._rows.step(step=step, **fields)

  def close(self) -> None:
    rows, self._rows = self._rows, None
    if rows is not None:
      rows.close()
