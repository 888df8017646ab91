"""Reads the rows of a metrics file."""

from collections.abc import Iterator
import pathlib
from typing import Any

from diloco_jax.telemetry import jsonl

Row = dict[str, Any]


def iterate_rows(path: pathlib.Path) -> Iterator[Row]:
  """Metrics rows; a torn last line is left out."""
  for number, row in jsonl.read_lines(path):
    t_s = row.get('t_s')
    if isinstance(t_s, bool) or not isinstance(t_s, (int, float)):
      raise jsonl.MalformedLineError(path, number, 't_s is not a number')
    yield row


def read_rows(path: pathlib.Path) -> list[Row]:
  """The rows of `iterate_rows`, all of them."""
  return list(iterate_rows(path))
