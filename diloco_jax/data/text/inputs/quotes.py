"""Tells a table's quoted cells from stray quotes, which would join its rows.

A quote counts as stray if each line that it encloses could be a row of its own,
and no other cell of the table needs its quotes.
"""

import _csv
from collections.abc import Iterable, Iterator
import csv
import re

from diloco_jax.data.text.inputs import base

Row = list[str]
_NUMBER = re.compile(r'\s*[-+]?\d[\d.:/-]*\s*')  # Or a date.


def _parse(
  lines: Iterable[str], dialect: _csv.Dialect
) -> Iterator[tuple[list[str], Row | csv.Error]]:
  """Yields the lines of each record, with its cells or its error."""
  taken: list[str] = []

  def noted() -> Iterator[str]:
    for line in lines:
      taken.append(line)
      yield line

  reader = csv.reader(noted(), dialect)
  while True:
    try:
      row: Row | csv.Error = next(reader)
    except StopIteration:
      return
    except csv.Error as error:
      row = error
    yield taken.copy(), row
    taken.clear()


def _are_rows(
  lines: list[str], joined: Row, separator: str, width: int
) -> bool:
  """Returns whether the lines of one record look like rows of the table."""
  cells = [x.rstrip('\n').split(separator) for x in lines if x.strip()]
  if width < 2 or any(len(x) != width for x in cells):
    return False
  if not any(x[0] for x in cells[1:]) and cells[1:]:  # It is indented text.
    return False
  columns = list(zip(*cells, strict=True))
  numeric = [
    2 * sum(bool(_NUMBER.fullmatch(x)) for x in column) > len(column)
    for cell, column in zip(joined, columns, strict=False)
    if _NUMBER.fullmatch(cell) and len(joined) == width
  ]
  # Prose often has a comma in each line, so numbers or labels must confirm it.
  has_labels = any(len(set(x)) < len(x) for x in columns)
  return all(numeric) and (separator == '\t' or bool(numeric) or has_labels)


def _fit_columns(lines: list[str], separator: str, known: list[Row]) -> bool:
  """Returns whether a column has only numbers, or only values of `known` rows."""
  cells = [x.rstrip('\n').split(separator) for x in lines if x.strip()]
  return len(cells) == 1 or any(
    all(map(_NUMBER.fullmatch, column))
    or set(column) <= {x[k] for x in known if k < len(x)}
    for k, column in enumerate(zip(*cells, strict=True))
  )


def rows(
  lines: Iterable[str],
  head: list[str],
  dialect: _csv.Dialect,
  where: str,
  first_line: int,
  *,
  repairs: bool,
  refuses: bool,
) -> Iterator[tuple[int, Row]]:
  """Yields the rows of a table, each with the number of its lines.

  Args:
    lines: The lines of the table, from its header on.
    head: The first of those lines, which show whether the table quotes cells.
    dialect: The separator and the quoting.
    where: The name of the file, for an error.
    first_line: The number of the header's line in the file.
    repairs: Whether stray quotes are read as text, if a column of numbers or
      labels confirms the rows.
    refuses: Whether any other stray quote is an error, or else joins rows.

  Raises:
    csv.Error: If a record is invalid.
    UserError: A quoted cell may have joined several rows.
  """
  separator = dialect.delimiter
  start = [
    (text, row) for text, row in _parse(head, dialect) if isinstance(row, list)
  ]
  width = next((len(row) for _, row in start if any(row)), 0)
  quotes_cells = any(
    (len(text) > 1 or separator in ''.join(row))
    and not _are_rows(text, row, separator, width)
    for text, row in start
  )
  known = [row for text, row in start if len(text) == 1]
  number = first_line
  for text, row in _parse(lines, dialect):
    joined = [] if isinstance(row, csv.Error) else row
    is_stray = (
      not quotes_cells
      and (len(text) > 1 or len(joined) < width)
      and not any('"' in x for x in joined)  # Someone has escaped it.
      and _are_rows(text, joined, separator, width)
    )
    if is_stray and repairs and _fit_columns(text, separator, known):
      for cells in csv.reader(text, dialect, quoting=csv.QUOTE_NONE):
        yield 1, cells
    elif isinstance(row, csv.Error):
      raise row
    elif is_stray and len(text) > 1 and refuses:
      raise base.refusal(
        f'{where}, line {number}',
        'a quoted cell whose lines look like rows of the table',
        'quotes that belong to the text to be doubled, within a quoted cell',
        'if it is one cell, put the table in a JSON Lines or Parquet file',
      )
    else:
      yield len(text), row
    number += len(text)
