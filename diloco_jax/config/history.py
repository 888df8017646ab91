"""Keeps the runs of earlier releases readable as settings are added.

A stored configuration that lacks a key gets the value that reproduces the
behavior from before the key existed. A key at that value is left out of the
configuration hash, so stored hashes stay valid.
"""

from collections.abc import Mapping
import dataclasses
import itertools

from diloco_jax.config import tasks
from diloco_jax.protocol.settings import Limits

Value = bool | int | float | str | None

_LIMITS: dict[str, Value] = {
  f'sync.limits.{name}': value
  for name, value in dataclasses.asdict(Limits()).items()
}

# Settings added since version 0.1.0, with the values that reproduce it. The
# `model` and `data` sections depend on the task, so theirs are listed there.
ADDED: dict[str, Value] = {
  'init_from': '',
  'sync.split': False,
  'sync.adaptive_overlap': False,
  'sync.adaptive_grace': False,
  'sync.stop': 'rounds',
  'checkpoint.time_share': 0.0,
  'metrics.eval_time_share': 0.0,
  'metrics.final_eval_tokens': 0,
  **dict(itertools.islice(_LIMITS.items(), 39, None)),
  **tasks.ADDED,
}


def completed(stored: Mapping[str, object]) -> dict[str, object]:
  """Returns stored settings, by dotted path, with the later ones filled in."""
  task = stored.get('task')
  known: set[str] = set()
  if isinstance(task, str) and task in tasks.SECTIONS:
    sections = tasks.SECTIONS[task]
    known |= {f'model.{name}' for name in sections.model()}
    known |= {f'data.{name}' for name in sections.data()}
  added = {
    path: value
    for path, value in ADDED.items()
    if path in known or not path.startswith(('model.', 'data.'))
  }
  return {**_LIMITS, **added, **stored}


def is_hashed(path: str, value: object) -> bool:
  """Returns whether a setting at this value enters the configuration hash."""
  return path not in ADDED or value != ADDED[path]
