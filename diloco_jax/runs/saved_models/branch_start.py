"""Fixes the point at which a branch starts, and reads what it has copied."""

from collections.abc import Iterator
import contextlib
import dataclasses
import pathlib
import secrets

import jax
import numpy as np

from diloco_jax.config import serialization
from diloco_jax.config.parent import Parent
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import deferred
from diloco_jax.options import is_path
from diloco_jax.protocol.branch_point import Point
from diloco_jax.protocol.sample_ranges import Ledger
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.saved_models import progress
from diloco_jax.runs.saved_models import saved_states
from diloco_jax.runs.saved_models import skipped_rows
from diloco_jax.runs.saved_models import tensor_list
from diloco_jax.storage import described
from diloco_jax.storage import parameters
from diloco_jax.telemetry import logs


@contextlib.contextmanager
def reading(where: str) -> Iterator[None]:
  """Reports a state that cannot be read as a UserError."""
  try:
    yield
  except (OSError, ValueError, LookupError) as e:
    expected = "an intact saved state with the task's names and shapes"
    fix = 'a running parent replaces its checkpoints, so try again or name another step'
    raise UserError([Problem(where, str(e)[:300], expected, fix)]) from e


def changes_rows(run: RunConfig, parent: RunConfig) -> bool:
  """Returns whether a branch cuts its parent's text into other rows."""
  return getattr(run.data, 'sequence', 0) != getattr(parent.data, 'sequence', 0)


def _reshuffled(ledger: Ledger) -> Ledger:
  """Forgets the positions. Each empty division moves new data to another order."""
  used = enumerate(ledger.divisions.values())
  divisions = {f'read{k}': x._replace(pool=()) for k, x in used}
  return Ledger(ledger.pool, divisions=divisions)


def pinned(run: RunConfig, workdir: pathlib.Path | None) -> RunConfig:
  """Returns a branch's configuration with its branch point. Raises UserError."""
  if not run.branch_from or run.checkpoint.branch_point:
    return run
  if workdir is not None and RunDir(workdir).config.exists():
    text = serialization.load(workdir).checkpoint.branch_point
  else:
    text = _point(run).to_json()
  checkpoint = dataclasses.replace(run.checkpoint, branch_point=text)
  return dataclasses.replace(run, checkpoint=checkpoint)


def _point(run: RunConfig) -> Point:
  source = Parent.of(run.branch_from)
  where = f'branch_from={source}'
  folder = source.folder(with_state=True)
  parent = serialization.load(folder)
  saved = saved_states.find(folder, source.step, where)
  with reading(where):
    point = saved_states.point_of(saved)
    if point and run.data.skip_steps:
      logs.remark(
        'branch', f'finding the rows to skip in the logs of {source.location}'
      )
      unread = skipped_rows.unread_after(folder, point, run.data.skip_steps)
      point = point._replace(ledger=unread)
  if point is None:
    if run.data.skip_steps:
      got = f'a {saved.kind} of an older version, without data positions'
      raise UserError(
        [Problem('data.skip_steps', got, '', 'remove the setting')]
      )
    point = Point(
      step=saved.step,
      merges=saved.step // parent.sync.period,
      learning_rate=progress.learning_rate(parent, saved.step, 0),
    )
  if changes_rows(run, parent):
    point = point._replace(ledger=_reshuffled(point.ledger))
  return _with_schedule(point, run, parent)._replace(
    identity=secrets.token_hex(8)
  )


def _with_schedule(point: Point, run: RunConfig, parent: RunConfig) -> Point:
  """Adds what `progress.inner_schedule` needs to know about the parent."""
  if is_path(parent.inner.optimizer) or is_path(run.inner.optimizer):
    return point
  peaks, _ = progress.inner_schedule(parent)
  has_more_tokens = 0 < parent.sync.token_budget < run.sync.token_budget
  has_more_steps = parent.inner.total_steps < run.inner.total_steps
  return point._replace(
    parent_lr=peaks.lr,
    parent_muon_lr=peaks.muon_lr if peaks.optimizer == 'muon' else 0.0,
    is_longer=has_more_steps or has_more_tokens,
  )


def params(workdir: pathlib.Path, shapes: PyTree) -> PyTree:
  """Returns the trainable parameters at the branch point. Raises UserError."""
  folder = RunDir(workdir).branch_model
  like = tensor_list.in_float32(shapes)
  with _own(folder):
    return jax.device_get(parameters.load(folder, like))


def outer_state(
  workdir: pathlib.Path, fragment: int
) -> dict[str, np.ndarray] | None:
  """Returns a fragment's outer state by name, if it was carried over."""
  folder = RunDir(workdir).branch_outer
  prefix = f'{fragment}/'
  with _own(folder):
    stored = described.load(folder, lazily=True) or {}
    own = {k: np.asarray(x) for k, x in stored.items() if k.startswith(prefix)}
  return {k.removeprefix(prefix): x for k, x in own.items()} or None


@contextlib.contextmanager
def _own(folder: pathlib.Path) -> Iterator[None]:
  expected = "an intact copy of the parent's state"
  fix = 'start the branch again in another directory'
  with parameters.reporting_damage(folder, expected, fix):
    deferred.require(folder)
    yield
