"""Trains a byte-level BPE tokenizer on a sample of a corpus."""

from collections.abc import Iterator
import hashlib
import itertools
import pathlib

from diloco_jax.data import options
from diloco_jax.data.text import inputs
from diloco_jax.data.text.token_cache import folders
from diloco_jax.data.text.token_cache import lookup
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import disk

FLAG = '--train_tokenizer'
END = '<|endoftext|>'
SAMPLE_CHARACTERS = 1 << 27
VOCAB_MIN = 257  # All bytes, and END.
_FILES_MIN = 64  # The sample covers at least this many files, if there are any.


def _texts(file: inputs.Input, data: options.DataOptions) -> Iterator[str]:
  for chunk in inputs.read(
    file, data.field, data.token_dtype, None, data.skip_unusable, data.reading
  ):
    if not isinstance(chunk, inputs.Documents):
      got = f'token ids or conversations in {file.url}'
      raise UserError([Problem(FLAG, got, 'plain text', '')])
    yield from chunk.texts


def _up_to(texts: Iterator[str], characters: int) -> Iterator[str]:
  for text in texts:
    yield text[:characters]
    characters -= len(text)
    if characters <= 0:
      return


def _sample(source: options.Source) -> Iterator[str]:
  """Yields a source's share of the sample, from its training files."""
  # Neighboring files often have the same topic or language.
  files = sorted(
    lookup.listing_of(source.options).train,
    key=lambda x: hashlib.sha256(ascii(x.name).encode()).digest(),
  )
  share = int(source.weight * SAMPLE_CHARACTERS)
  total = sum(x.size for x in files)
  beginnings = (
    _up_to(
      _texts(x, source.options),
      max(share // _FILES_MIN, share * x.size // total if total else share),
    )
    for x in files
  )
  return _up_to(itertools.chain.from_iterable(beginnings), share)


def train(data: options.DataOptions, vocab: int) -> pathlib.Path:
  """Returns a file in the cache. The same text always gives the same tokenizer.

  Raises:
    UserError: The sources are not plain text, or `vocab` is too small.
  """
  if vocab < VOCAB_MIN:
    expected = f'at least {VOCAB_MIN} with {FLAG}'
    raise UserError([Problem('model.vocab', str(vocab), expected, '')])
  try:
    import tokenizers
  except ImportError as e:
    fix = "pip install 'diloco_jax[text]'"
    raise UserError([Problem(FLAG, str(e), 'its library', fix)]) from e
  made = tokenizers.ByteLevelBPETokenizer()
  sources = [x for x in options.sources(data) if x.weight]
  made.train_from_iterator(
    itertools.chain.from_iterable(map(_sample, sources)),
    vocab_size=vocab,
    special_tokens=[END],
    show_progress=False,
  )
  text = made.to_str()
  name = hashlib.sha256(text.encode()).hexdigest()[:32]
  file = folders.cache_folder(data) / f'tokenizer-{name}.json'
  disk.write_atomic(file, text)
  return file
