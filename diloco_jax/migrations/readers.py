"""How each release has turned files into tokens.

A run's data positions count these tokens, so it keeps the reader that it began with.
"""

from typing import NamedTuple

NEWEST = 5
FIRST_RUNS = 'a run that began with version 0.1.0'  # It has no token cache.


class Reading(NamedTuple):
  """What one reader does.

  Attributes:
    uses_token_cache: If not, `whole_corpus` reads the files.
    knows_layouts: Whether it recognizes the folders of other frameworks.
    appends_end_token: Whether `data.end_token` ends each document.
    keeps_stray_quotes: Whether a stray quote in a .tsv file is part of the text.
    refuses_doubt: Whether it refuses a label of 0, which may be a class, and quotes
      that may join the rows of a table.
  """

  uses_token_cache: bool
  knows_layouts: bool
  appends_end_token: bool
  keeps_stray_quotes: bool
  refuses_doubt: bool


def of(reader: int) -> Reading:
  return Reading(
    reader >= 2, reader >= 3, reader >= 3, reader >= 4, reader >= 5
  )


NEWEST_READING = of(NEWEST)
