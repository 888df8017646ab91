"""Records a run's tensors, for people and for reading them without a task."""

from collections.abc import Mapping
import pathlib
import re

import jax

from diloco_jax import algorithm
from diloco_jax.algorithm import ambiguity
from diloco_jax.algorithm import tensors
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import disk
from diloco_jax.migrations.settings import FIRST_TENSORS
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.storage import parameters
from diloco_jax.storage import structure
from diloco_jax.telemetry import logs

_LISTED_MAX = 6


def record(run: RunConfig, shapes: PyTree, workdir: pathlib.Path) -> None:
  path, rules = RunDir(workdir).tensors, run.sync.tensors
  if rules != FIRST_TENSORS and not path.exists():
    disk.write_atomic(
      path, structure.to_json(shapes, algorithm.describe(shapes, rules))
    )
    if run.inner.optimizer in ('muon', '__method__:decoupled_muloco'):
      _warn_of_guesses(shapes, rules)


def _warn_of_guesses(shapes: PyTree, rules: str) -> None:
  """Names the tensors that Muon may orthogonalize wrongly, once for each run."""
  sizes = (x.shape for x in jax.tree.leaves(shapes))
  named = dict(zip(algorithm.leaf_names(shapes), sizes, strict=True))
  others = dict(ambiguity.alternatives(named, rules))
  if not others:
    return
  inferred = tensors.inferred(named)
  listed = [f'{x} {named[x]} as {inferred[x].axes}' for x in others]
  more = f' and {len(listed) - _LISTED_MAX} more' * (len(listed) > _LISTED_MAX)
  # Numbered layers share one rule.
  patterns = {
    x: '^' + re.sub(r'\d+', r'\\d+', re.escape(x)) + '$' for x in others
  }

  def setting(readings: Mapping[str, str]) -> str:
    given = [] if rules == tensors.AUTO else [rules]
    added = dict.fromkeys(f'{patterns[k]}={x}' for k, x in readings.items())
    return f"sync.tensors='{' '.join([*given, *added])}'"

  confirmed = dict.fromkeys(others, f':{tensors.HIDDEN}')
  logs.tell(
    logs.WARNING,
    f'Muon has guessed that these are hidden matrices, whose axes are inputs (i), '
    f'outputs (o) and stacks (l, b): {", ".join(listed[:_LISTED_MAX])}{more}. If they '
    f'are embeddings, output layers or stacked otherwise, start a run with '
    f'{setting(others)}. To confirm the guess, use {setting(confirmed)}',
  )


def in_float32(shapes: PyTree) -> PyTree:
  """The syncer stores float32, also for a task that declares a narrower type."""
  return jax.tree.map(
    lambda x: jax.ShapeDtypeStruct(x.shape, 'float32'), shapes
  )


def read(workdir: pathlib.Path) -> PyTree:
  """Returns the shapes of the trainable parameters. Raises UserError."""
  run_dir = RunDir(workdir)
  saved = [x for x in (run_dir.initial, run_dir.model) if x.exists()]
  try:
    if saved and not run_dir.tensors.exists():  # An older run has no list.
      return jax.eval_shape(lambda x: x, parameters.load(saved[0]))
    return structure.from_json(run_dir.tensors.read_text('utf-8'))[0]
  except (OSError, ValueError) as e:
    expected = 'the list that a run writes once it has a model'
    raise UserError(
      [Problem(str(run_dir.tensors), str(e), expected, '')]
    ) from e
