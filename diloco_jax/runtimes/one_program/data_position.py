"""Finds where a program goes on in its data, which may have changed."""

import pathlib

from diloco_jax.migrations import positions
from diloco_jax.runs.corpus.positions import CommonPosition
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runtimes.one_program.program import Program
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.jsonl import Row


def resumed(
  program: Program, workdir: pathlib.Path, step: int, stored: Row | None
) -> CommonPosition:
  """Returns the position in today's data, given the one that was stored at `step`.

  Without a stored one, the position follows from the step.
  """
  reader = Reader(program.task)
  shards = program.run.island_count
  before = CommonPosition(step * program.trainer.batch_rows)
  if stored is not None:
    before = CommonPosition.from_json(stored)
  elif step:
    before = before.for_data(
      positions.text_until(step, reader, workdir), shards
    )
  position = before.for_data(reader.origin, shards, program.trainer.batch_rows)
  if before.sample and not position.sample:
    logs.tell(
      logs.WARNING,
      f'the training data has changed after step {step}. Its rows are read from'
      ' the start, including any that the run has trained on',
    )
  return position
