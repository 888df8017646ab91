"""The batches of the text tasks, from the sources that `DataOptions` names."""

import collections
from collections.abc import Callable, Iterator, Sequence
import hashlib

import numpy as np

from diloco_jax.data import options as options_lib
from diloco_jax.data import samples
from diloco_jax.data.text import corpus
from diloco_jax.data.text import mixture
from diloco_jax.data.text import order
from diloco_jax.data.text import remote
from diloco_jax.data.text import token_cache
from diloco_jax.data.text import token_stream
from diloco_jax.data.text import tokenizer
from diloco_jax.data.text.corpus import TEST
from diloco_jax.data.text.corpus import TRAIN
from diloco_jax.data.text.token_cache import chat_building
from diloco_jax.data.text.token_cache import damage
from diloco_jax.data.text.token_cache import folders
from diloco_jax.data.text.token_cache import supplied
from diloco_jax.host.fs import locations
from diloco_jax.migrations import whole_corpus

_SEARCHED = (
  1 << 22
)  # The tokens of a source in which a special one is looked for.
LOST_SHARE_MAX = 0.1  # Of the conversations, before a warning.


def _has_token_ids(made: token_cache.Manifest) -> bool:
  return not made.tokenizer or 'texts' in made.counts


def source_warnings(
  sources: Sequence[tuple[options_lib.DataOptions, token_cache.Manifest]],
) -> Iterator[str]:
  """Yields what is probably wrong with sources, whatever the batches are."""
  for options, made in sources:
    path = options.path
    yield from made.warnings
    yield from damage.notes(made, path)
    yield from chat_building.notes(made, path)
    is_tokenized = made.tokenizer not in ('', tokenizer.BYTES)
    if is_tokenized and made.documents > 1 and not made.chat:
      if tokenizer.of_data(options).end is None and options.end_token < 0:
        yield (
          f'{options.tokenizer} names no end token, so nothing separates the '
          f'documents of {path}. Set data.end_token to the id of one'
        )


class TextData:
  """Prepares the sources on first use, and makes batches of their tokens.

  The default corpus, and the text of a reader without a token cache, are read whole and shuffled globally.
  All other sources go through the token cache.
  """

  def __init__(
    self, options: options_lib.DataOptions, vocab: int, end: int | None = None
  ):
    """`end` is the token at which attention stops, with `mask_documents`."""
    self._end = end
    self.options = options
    self._vocab = vocab
    self._sources = options_lib.sources(options)
    self._trained = [x for x in self._sources if x.weight]
    self._is_whole = not (
      options.reading.uses_token_cache and (options.path or options.mixture)
    )
    self._manifests: dict[str, token_cache.Manifest] = {}
    self._streams: dict[tuple[str, str], token_stream.TokenStream] = {}

  def prepare(
    self, progress: Callable[[token_cache.Progress], None] | None = None
  ) -> list[str]:
    """Builds the token caches, and returns what was read from each source."""
    if self._is_whole:
      whole = self._whole()
      sizes = f'{whole.train.size:,} training and {whole.test.size:,} held-out'
      origin = self.options.path or 'the Python standard library'
      return [
        f'Read {whole.documents:,} documents from {origin}: {sizes} tokens.'
      ]
    return [
      (f'{x.name} ({x.weight:.1%}): ' if x.name else '')
      + self._manifest(x, progress).summary
      for x in self._sources
    ]

  def fingerprint(self) -> str:
    """Returns a hash of the tokens and, in a mixture, of the weights."""
    if self._is_whole:
      # The tokenizer is a setting of the run, so the text decides the tokens.
      return self._whole().sha256
    if len(self._sources) == 1:
      return self._manifest(self._sources[0]).fingerprint
    parts = [
      f'{x.weight:.12g} {self._manifest(x).fingerprint}' for x in self._sources
    ]
    return hashlib.sha256(' '.join(parts).encode()).hexdigest()

  def training_key(self) -> str:
    """Returns a hash of the stored training tokens alone."""
    return self._key_of(self._trained)

  def source_keys(self) -> list[str]:
    """Returns the `training_key` of each source that is trained on."""
    keys = []
    seen: collections.Counter[str] = collections.Counter()
    for source in self._trained:
      key = self._key_of([source])
      seen[key] += 1
      # A source that is listed twice has two positions.
      keys.append(self._key_of([source] * seen[key]))
    return keys

  def _key_of(self, sources: Sequence[options_lib.Source]) -> str:
    if self._is_whole:
      return self.fingerprint()
    manifests = [self._manifest(x) for x in sources]
    shards = [
      [(x.checksum or made.location(x), x.tokens) for x in made.train]
      for made in manifests
    ]
    return hashlib.sha256(repr(shards).encode()).hexdigest()

  @property
  def has_chat(self) -> bool:
    """Whether one of the sources that have been prepared is chat data."""
    return any(x.chat for x in self._manifests.values())

  def warnings(self) -> Iterator[str]:
    """Yields what is probably wrong with the prepared sources."""
    options = self.options
    sources = () if self._is_whole else self._sources
    yield from source_warnings(
      [(x.options, self._manifest(x)) for x in sources]
    )
    for source in sources:
      made, path = self._manifest(source), source.options.path
      lost = sum(int(made.chat.get(x, 0)) for x in ('truncated', 'dropped'))
      if lost > LOST_SHARE_MAX * made.documents:
        yield (
          f'{lost:,} conversations of {path} are truncated or have no answer '
          f'within data.sequence={options.sequence} tokens'
        )
      if (
        self._end is not None
        and made.train
        and made.tokenizer
        and not made.chat
      ):
        stream = self._part(source, TRAIN).stream
        sample = stream.read(
          token_stream.Request(range(min(len(stream), 1 << 20)))
        )
        expected = (
          len(sample)
          * made.documents
          / (made.tokens(TRAIN) + made.tokens(TEST))
        )
        is_default = options.end_token == -1 and made.documents > 1
        if is_default and np.sum(sample == self._end) > 1.8 * expected + 2:
          yield (
            f'the end token {self._end} also occurs within the documents of '
            f'{path}, so data.mask_documents hides their earlier parts. If they '
            'are rendered conversations, give their messages instead'
          )

  def has_token(self, token: int) -> bool:
    """Returns whether an id is among the first training tokens of any source."""
    if self._is_whole:
      return token in self._whole().train[:_SEARCHED]
    for source in self._trained:
      stream = self._part(source, TRAIN).stream
      first = token_stream.Request(range(min(len(stream), _SEARCHED)))
      if token in stream.read(first):
        return True
    return False

  @property
  def has_token_files(self) -> bool:
    return any(map(_has_token_ids, self._manifests.values()))

  def rows(self) -> dict[str, int]:
    """Returns the training sequences in each source, by name."""
    length = self.options.sequence
    if self._is_whole:
      return {'': max(1, (self._whole().train.size - 1) // length)}
    return {
      x.name: max(1, (len(self._part(x, TRAIN).stream) - 1) // length)
      for x in self._trained
    }

  def held_out_splits(self) -> dict[str, str]:
    """Returns the held-out split of each source of a mixture, by name."""
    return {x.name: f'{TEST}/{x.name}' for x in self._sources if x.name}

  def lacks_tokenizer(self) -> bool:
    """Returns whether tokens in use come from a tokenizer that is not given."""
    return self.has_token_files and not self.options.tokenizer

  def assumes_bytes(self) -> bool:
    """Returns whether text is encoded as bytes because no tokenizer is given."""
    has_text = self._is_whole or any(
      x.tokenizer for x in self._manifests.values()
    )
    return has_text and not self.options.tokenizer

  def training(
    self,
    lease: samples.Lease,
    seed: int,
    earlier: order.Mixtures = (),
    starts: Sequence[mixture.Start] = (),
  ) -> samples.Batches:
    if self._is_whole:
      return samples.Samples(self._whole().train, self.options, lease, seed)
    parts = [self._part(x, TRAIN) for x in self._trained]
    return mixture.TrainingBatches(
      parts, self.options, lease, seed, earlier, starts
    )

  def held_out(self, split: str) -> Iterator[mixture.Batch]:
    """Returns the batches of 'test' or of one of `held_out_splits`."""
    chosen = self._trained
    if split != TEST:
      named = (x for x in self._sources if split == f'{TEST}/{x.name}')
      chosen = [x._replace(weight=1.0) for x in named]
    if not chosen:
      raise KeyError(split)
    if self._is_whole:
      return samples.held_out(self._whole().test, self.options)
    return mixture.held_out([self._part(x, TEST) for x in chosen], self.options)

  def _whole(self) -> corpus.Corpus:
    if self.options.path:
      return whole_corpus.load(self.options.path, self.options.tokenizer)
    return corpus.default(self.options.tokenizer)

  def _manifest(
    self,
    source: options_lib.Source,
    progress: Callable[[token_cache.Progress], None] | None = None,
  ) -> token_cache.Manifest:
    if source.name not in self._manifests:
      self._manifests[source.name] = token_cache.prepare(
        source.options, vocab=self._vocab, progress=progress
      )
    return self._manifests[source.name]

  def _part(self, source: options_lib.Source, split: str) -> mixture.Part:
    key = source.name, split
    if key not in self._streams:
      made = self._manifest(source)
      # Local shards need no cache, so its folder may be read-only.
      is_remote = any(
        locations.is_url(made.location(x)) for x in made.shards(split)
      )
      root = (folders.cache_folder if is_remote else folders.preferred)(
        self.options
      )
      elsewhere = supplied.find(source.options.path)
      cache = remote.RangeCache(
        root / 'remote',
        int(self.options.cache_gib * 2**30),
        elsewhere.download if elsewhere else None,
      )
      self._streams[key] = token_stream.TokenStream(
        made, split, self._vocab, cache
      )
    with_chat = any(self._manifest(x).chat for x in self._sources)
    stream = self._streams[key]
    return mixture.Part(
      source.name, source.weight, stream, with_chat, self._end
    )
