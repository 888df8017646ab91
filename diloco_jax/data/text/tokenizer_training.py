"""Trains a byte-level BPE tokenizer on a sample of a corpus."""

from collections.abc import Iterable, Iterator, Sequence
import hashlib
import importlib
import itertools
import pathlib
import re
from typing import TYPE_CHECKING

from diloco_jax.data import options
from diloco_jax.data.text import inputs
from diloco_jax.data.text.token_cache import encoding
from diloco_jax.data.text.token_cache import folders
from diloco_jax.data.text.token_cache import lookup
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import disk

if TYPE_CHECKING:
  import tokenizers

FLAG = '--train_tokenizer'
END = '<|endoftext|>'
SAMPLE_CHARACTERS = 1 << 27
# The library's memory grows with the total size of the distinct words.
DISTINCT_BYTES_MAX = 32 << 20
VOCAB_MIN = 257  # All bytes, and END.
VOCAB_MAX = 1 << 20  # The library reserves memory for all of it.
_FILES_MIN = 64  # The sample covers at least this many files, if there are any.

_MARKS = r'\p{M}\x{200C}\x{200D}'  # With the joiners of Persian and Sinhala.
# No token crosses the border of a word, which is a match of this pattern. Each
# has a limited length, because training takes quadratic time in that length.
WORD_PATTERN = '|'.join(
  (
    # Letters, after one space or symbol. Thai has spaces only between phrases,
    # and needs this many. The last letter keeps its marks beyond the limit.
    rf'[^\r\n\p{{L}}\p{{N}}]?[\p{{L}}{_MARKS}]{{1,64}}[{_MARKS}]{{0,4}}',
    r' ?\p{N}{1,3}',
    r' ?[^\s\p{L}\p{N}]{1,32}',
    r'\s{1,32}(?!\S)',  # The last space belongs to the next word.
    r'\s',
  )
)
# No word crosses the border of a group, so distinct groups have at least the
# bytes of distinct words, and are much faster to find. Only Python takes the
# four separators from U+001C for whitespace.
_WORD_GROUP = re.compile(r'\s*[\S\x1c-\x1f]+|\s+')


def _texts(file: inputs.Input, data: options.DataOptions) -> Iterator[str]:
  """Yields a file's text in pieces of a limited length, without end tokens."""
  cutter = encoding.Cutter(held_out=False)
  for chunk in inputs.read(
    file, data.field, data.token_dtype, None, data.skip_unusable, data.reading
  ):
    if not isinstance(chunk, inputs.Documents):
      got = f'token ids or conversations in {file.url}'
      raise UserError([Problem(FLAG, got, 'plain text', '')])
    for piece in cutter.add_all(chunk.texts, chunk.continues):
      yield from str(piece.content).split(END)
  for piece in cutter.add('', ends=True):
    yield from str(piece.content).split(END)


def _up_to(texts: Iterator[str], characters: int) -> Iterator[str]:
  for text in texts:
    yield text[:characters]
    characters -= len(text)
    if characters <= 0:
      return


def _share(source: options.Source, characters: int) -> Iterator[str]:
  """Yields a source's share of a sample, from its training files."""
  # Neighboring files often have the same topic or language.
  files = sorted(
    lookup.listing_of(source.options).train,
    key=lambda x: hashlib.sha256(ascii(x.name).encode()).digest(),
  )
  share = int(source.weight * characters)
  total = sum(x.size for x in files)
  beginnings = (
    _up_to(
      _texts(x, source.options),
      max(share // _FILES_MIN, share * x.size // total if total else share),
    )
    for x in files
  )
  return _up_to(itertools.chain.from_iterable(beginnings), share)


def _sample(
  sources: Sequence[options.Source], characters: int
) -> Iterator[str]:
  for source in sources:
    yield from _share(source, characters)


def _fits_in_memory(texts: Iterable[str]) -> bool:
  """Returns whether the distinct words surely have at most the allowed bytes."""
  seen: set[str] = set()
  distinct_bytes = 0
  for text in texts:
    new = set(_WORD_GROUP.findall(text)) - seen
    seen |= new
    distinct_bytes += len(''.join(new).encode())
    if distinct_bytes > DISTINCT_BYTES_MAX:
      return False
  return True


def sample(data: options.DataOptions) -> Iterator[str]:
  """Returns as much text as the limits allow, of each source by its weight.

  In a script without spaces, almost every word is distinct. The sample then
  shrinks as a whole, so that all sources and files keep their shares.
  """
  sources = [x for x in options.sources(data) if x.weight]
  characters = SAMPLE_CHARACTERS
  while not _fits_in_memory(_sample(sources, characters)):
    characters = characters * 3 // 4
  return _sample(sources, characters)


def fit(
  texts: Iterable[str], vocab: int, word_pattern: str = WORD_PATTERN
) -> 'tokenizers.Tokenizer':
  """Returns a tokenizer of at most `vocab` tokens that is trained on texts."""
  import tokenizers

  splitters = tokenizers.pre_tokenizers
  made = tokenizers.Tokenizer(tokenizers.models.BPE())
  made.pre_tokenizer = splitters.Sequence(
    [
      splitters.Split(tokenizers.Regex(word_pattern), 'isolated'),
      splitters.ByteLevel(add_prefix_space=False, use_regex=False),
    ]
  )
  made.decoder = tokenizers.decoders.ByteLevel()
  trainer = tokenizers.trainers.BpeTrainer(
    vocab_size=vocab,
    min_frequency=2,
    special_tokens=[END],
    initial_alphabet=splitters.ByteLevel.alphabet(),
    show_progress=False,
  )
  made.train_from_iterator(texts, trainer)
  return made


def train(data: options.DataOptions, vocab: int) -> pathlib.Path:
  """Returns a file in the cache. The same text always gives the same tokenizer.

  Raises:
    UserError: The sources are not plain text, or `vocab` is out of range.
  """
  if not VOCAB_MIN <= vocab <= VOCAB_MAX:
    expected = f'at least {VOCAB_MIN} and at most {VOCAB_MAX:,} with {FLAG}'
    raise UserError([Problem('model.vocab', str(vocab), expected, '')])
  try:
    importlib.import_module('tokenizers')
  except ImportError as e:
    fix = "pip install 'diloco_jax[text]'"
    raise UserError([Problem(FLAG, str(e), 'its library', fix)]) from e
  text = fit(sample(data), vocab).to_str()
  name = hashlib.sha256(text.encode()).hexdigest()[:32]
  file = folders.cache_folder(data) / f'tokenizer-{name}.json'
  disk.write_atomic(file, text)
  return file
