"""Finds the data of a run in one program of version 0.5.0, which stored no position."""

import contextlib
import copy
import dataclasses
import pathlib
from typing import cast

from diloco_jax.config import serialization
from diloco_jax.data import options
from diloco_jax.errors import UserError
from diloco_jax.protocol import mixing
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry.jsonl import Row


def text_until(
  step: int, reader: Reader, workdir: pathlib.Path
) -> mixing.Origin | None:
  """Returns the sources that the settings named at a step, if they still exist."""
  names = {
    f'data.{x}': x for x in ('path', 'mixture', *options.SOURCE_SETTINGS)
  }
  earlier: Row = {
    names[x.setting]: x.old
    for x in reversed(serialization.load_changes(workdir))
    if x.setting in names and x.global_step >= step
  }
  if reader.text is not None and earlier:
    text = copy.copy(reader.text)
    text.data = dataclasses.replace(text.data, **earlier)
    with contextlib.suppress(UserError, OSError):
      return Reader(cast(Task, text)).origin
  return None
