"""Finds where a program goes on in its data, which may have changed."""

import contextlib
import copy
import dataclasses
import pathlib
from typing import cast

from diloco_jax.config import serialization
from diloco_jax.data import options
from diloco_jax.errors import UserError
from diloco_jax.protocol import mixing
from diloco_jax.runs.corpus.positions import CommonPosition
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runtimes.one_program.program import Program
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.jsonl import Row


def _text_until(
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


def resumed(
  program: Program, workdir: pathlib.Path, step: int, stored: Row | None
) -> CommonPosition:
  """Returns the position in today's data, given the one that was stored at `step`.

  Version 0.5.0 stored none, because its position followed from the step.
  """
  reader = Reader(program.task)
  shards = program.run.island_count
  before = CommonPosition(step * program.trainer.batch_rows)
  if stored is not None:
    before = CommonPosition.from_json(stored)
  elif step:
    before = before.for_data(_text_until(step, reader, workdir), shards)
  position = before.for_data(reader.origin, shards, program.trainer.batch_rows)
  if before.sample and not position.sample:
    logs.tell(
      logs.WARNING,
      f'the training data has changed after step {step}. Its rows are read from'
      ' the start, including any that the run has trained on',
    )
  return position
