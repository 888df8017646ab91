"""Tokenizes a run's text before training, and shows the progress."""

from collections.abc import Callable, Iterator
import contextlib
import sys
from typing import TYPE_CHECKING

import numpy as np

from diloco_jax.data.provenance import Fingerprint
from diloco_jax.pytrees import PyTree
from diloco_jax.runs.corpus.data_check import DEFAULT_CORPUS
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.display.preparation import Bar

if TYPE_CHECKING:  # The `tokenize` subcommand does not import JAX.
  from diloco_jax.data.text import token_cache
  from diloco_jax.tasks.base import Task
  from diloco_jax.tasks.text import TextTask


def _text(task: 'Task') -> 'TextTask | None':
  from diloco_jax.runs.corpus.reader import Reader

  return Reader(task).text


def blank_batch(task: 'Task') -> PyTree:
  """Returns zeros like a text task's batch, without reading; else None."""
  text = _text(task)
  if text is None:
    return None
  shape = (text.data.batch, text.data.sequence + 1)
  tokens = np.zeros(shape, np.int32)
  if text.has_chat:
    return {
      'tokens': tokens,
      'mask': tokens[:, 1:] == 0,
      'documents': tokens[:, 1:],
    }
  return {'tokens': tokens}


class _TokenizingError(Exception):
  """The inputs were found, and tokenizing them has begun."""


def check_inputs(task: 'Task') -> None:
  """Raises UserError for the faults that show before any tokenizing."""

  def stop(state: 'token_cache.Progress') -> None:
    raise _TokenizingError(state.source)

  if text := _text(task):
    with contextlib.suppress(_TokenizingError):
      text.prepare(stop)


@contextlib.contextmanager
def progress_bar(
  on_progress: Callable[[], None] = lambda: None,
) -> Iterator[Callable[['token_cache.Progress'], None]]:
  """Yields a progress callback for the token cache that writes to stderr."""
  bar = Bar(sys.stderr)

  def show(state: 'token_cache.Progress') -> None:
    on_progress()
    label = f'tokenizing {state.source}'
    if state.waiting:
      label = f'waiting for another process to tokenize {state.source}'
    bar.update(label, state.done, state.total, state.tokens)

  with contextlib.closing(bar):
    yield show


def prepare(
  task: 'Task', on_progress: Callable[[], None] = lambda: None
) -> Fingerprint | None:
  """Builds the token caches of a text task, and says what was read.

  Args:
    task: Any task. One that reads its own data is left alone.
    on_progress: Called whenever the preparation advances.

  Returns:
    The fingerprint of the data, or None if the task reads its own.

  Raises:
    UserError: The data cannot be used.
  """
  text = _text(task)
  if text is None:
    return None
  with progress_bar(on_progress) as show:
    lines = text.prepare(show)
  source = text.data.mixture or text.data.path
  if source:
    for line in lines:
      logs.remark('data', f'data: {line}')
  for line in text.data_warnings():
    logs.tell(logs.WARNING, line)
  return Fingerprint(
    text.fingerprint(),
    source or DEFAULT_CORPUS,
    False,
    *text.undeclared_tokens(),
  )
