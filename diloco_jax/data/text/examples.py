"""Shows training rows as text, with the supervised part marked."""

from collections.abc import Iterator
import itertools

import numpy as np
from numpy.typing import NDArray

from diloco_jax.data.text import tokenizer as tokenizer_lib

OPEN, CLOSE = '⟦', '⟧'


def marked(
  known: tokenizer_lib.Tokenizer, batch: dict[str, NDArray[np.generic]]
) -> Iterator[str]:
  """Yields each conversation of a batch, or each window of plain text."""
  for k, row in enumerate(batch['tokens']):
    tokens = row.tolist()
    mask = batch['mask'][k].tolist() if 'mask' in batch else [True] * len(row)
    numbers = (
      batch['documents'][k].tolist() if 'documents' in batch else [0] * len(row)
    )
    entries = zip(numbers, [False, *mask], tokens, strict=False)
    for _, example in itertools.groupby(entries, key=lambda x: x[0]):
      parts = [
        (is_supervised, tokenizer_lib.spelled(known, [x[2] for x in run]))
        for is_supervised, run in itertools.groupby(example, key=lambda x: x[1])
      ]
      if any(is_supervised for is_supervised, _ in parts):  # It is not padding.
        yield ''.join(f'{OPEN}{x}{CLOSE}' if on else x for on, x in parts)
