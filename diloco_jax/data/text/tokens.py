"""Documents as one array of tokens, made once and then mapped from a file."""

from collections.abc import Callable, Sequence

import numpy as np

from diloco_jax.data.text.tokenizer import Tokenizer
from diloco_jax.data.text.tokenizer import prefix
from diloco_jax.host.fs import disk
from diloco_jax.host.fs import user_folders

DOCUMENTS = 1024  # tokenized at once


def encoded(documents: Sequence[bytes], tokenizer: Tokenizer) -> np.ndarray:
  """[tokens] of documents in UTF-8, each followed by what ends it."""
  kind = dtype(tokenizer.size)
  begin = prefix(tokenizer)
  end = [] if tokenizer.end is None else [tokenizer.end]
  pieces = [np.zeros(0, kind)]
  for first in range(0, len(documents), DOCUMENTS):
    texts = [x.decode() for x in documents[first : first + DOCUMENTS]]
    pieces.extend(
      np.array([*begin, *x, *end], kind) for x in tokenizer.encode(texts)
    )
  return np.concatenate(pieces)


def dtype(size: int) -> type[np.unsignedinteger]:
  """The smallest that holds every token below `size`."""
  kinds = (np.uint8, np.uint16, np.uint32)
  return next(kind for kind in kinds if size - 1 <= np.iinfo(kind).max)


def kept(
  key: str, make: Callable[[], Sequence[np.ndarray]]
) -> list[np.ndarray]:
  """The training and the held-out tokens, which are made once on this machine.

  Args:
    key: of what they are made of, as a file's name.
    make: makes both.

  Returns:
    The arrays, read-only: islands, restarted ones too, and data workers share
    the pages of the files.
  """
  folder = user_folders.cache() / 'tokens'
  files = [folder / f'{key}-{name}.npy' for name in ('train', 'test')]
  if not all(file.exists() for file in files):
    made = make()
    try:
      for array, file in zip(made, files, strict=True):
        with disk.replacing(file) as out:  # Others see it whole or not at all.
          np.save(out, array)
    except OSError:  # a full disk, or a home that is read-only
      return list(made)
  return [np.load(file, mmap_mode='r') for file in files]
