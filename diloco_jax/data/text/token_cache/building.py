"""Turns the inputs of one source into shards and their manifest."""

from collections.abc import Callable, Iterator, Sequence
import contextlib
import dataclasses
import itertools
import os
import pathlib
import re
from typing import NamedTuple

import numpy as np
import xxhash

from diloco_jax.data.options import EVERYTHING
from diloco_jax.data.options import SOURCE_SETTINGS
from diloco_jax.data.options import DataOptions
from diloco_jax.data.text import corpus
from diloco_jax.data.text import inputs
from diloco_jax.data.text import tokenizer as tokenizer_lib
from diloco_jax.data.text import tokens as tokens_lib
from diloco_jax.data.text.inputs import conversations
from diloco_jax.data.text.inputs import reading
from diloco_jax.data.text.token_cache import damage
from diloco_jax.data.text.token_cache import encoding
from diloco_jax.data.text.token_cache import manifest
from diloco_jax.data.text.token_cache import prepared
from diloco_jax.data.text.token_cache import splits
from diloco_jax.data.text.token_cache import writer
from diloco_jax.data.text.token_cache.manifest import Manifest
from diloco_jax.data.text.token_cache.manifest import Shard
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

_TOKEN_FILE = re.compile(
  r'\.(bin|npy|ds)(\.(gz|zstd?|bz2|xz))?$', re.IGNORECASE
)
_PROBED_TOKENS = 1024


class Progress(NamedTuple):
  """How far the preparation of a source has come."""

  source: str
  done: int  # In bytes of input.
  total: int  # In bytes of input; 0 if unknown.
  tokens: int
  waiting: bool  # Whether another process does the work.


@dataclasses.dataclass(frozen=True)
class Job:
  """What to tokenize, and whom to report to."""

  options: DataOptions
  listing: inputs.Listing
  tokenizer: str  # As in the manifest.
  key: str
  recipe: str  # Like `key`, without the inputs.
  in_place: bool  # Whether token files may serve as shards.
  progress: Callable[[Progress], None] | None
  template: str = ''  # For chat data, a hash of the template.

  @property
  def files(self) -> tuple[inputs.Input, ...]:
    return self.listing.train + self.listing.test

  @property
  def size(self) -> int:
    return sum(x.size for x in self.files)

  def report(self, done: int, tokens: int, waiting: bool = False) -> None:
    if self.progress is not None:
      source, total = self.options.path, self.size
      self.progress(Progress(source, min(done, total), total, tokens, waiting))


def _prefixes(job: Job, dtype: str) -> list[str]:
  """Returns a hash of the settings and the first n inputs, for each n."""
  listing = job.listing
  roles = [
    *((x, 'train') for x in listing.train),
    *((x, 'test') for x in listing.test),
  ]
  return list(
    itertools.accumulate(
      roles,
      lambda before, x: xxhash.xxh3_128_hexdigest(ascii((before, x)).encode()),
      initial=f'{job.recipe} {dtype} {bool(listing.test)}',
    )
  )


@contextlib.contextmanager
def writing(
  job: Job, folder: pathlib.Path, dtype: str
) -> Iterator[writer.Writer]:
  """Yields a writer that has resumed, and keeps its work after bad input."""
  prefixes = _prefixes(job, dtype)
  if folder.name == job.key:  # In the cache, other inputs have another folder.
    writer.adopt_unfinished(folder, job.key, prefixes)
  out = writer.Writer(folder, job.key, dtype, prefixes)
  try:
    yield out
  except UserError:
    if out.state.train + out.state.test:
      out.checkpoint()
    raise
  out.checkpoint()


def build(job: Job, folder: pathlib.Path) -> Manifest:
  """Writes the shards into a locked folder, resuming if possible."""
  layouts = _layouts(job)
  if job.in_place and len({x.dtype for x in layouts}) == 1:
    return _in_place(job, folder, layouts)
  tokenizer = tokenizer_lib.of_data(job.options)
  named = [bool(_TOKEN_FILE.search(x.name)) for x in job.files]
  kind = tokens_lib.dtype(max(tokenizer.size, (tokenizer.end or 0) + 1))
  if layouts or any(named):
    narrow = layouts and all(np.dtype(x.dtype).itemsize <= 2 for x in layouts)
    kind = np.uint16 if narrow else np.uint32
  dtype = np.dtype(kind).newbyteorder('<').str
  with writing(job, folder, dtype) as out:
    state = out.state
    tally = damage.Tally(job.options.path, state.position)
    if job.options.path:
      pieces = _pieces(job, state, int(np.iinfo(kind).max), tally)
      for batch in encoding.Encoder(tokenizer, dtype).encode(pieces):
        out.add(batch)
        job.report(state.position.done, state.train + state.test)
    elif not state.train:
      text = corpus.default(job.options.tokenizer)
      end = encoding.Position()
      out.add(encoding.Encoded(text.train, text.test, text.documents, 0, end))
  only_ids = bool(layouts or (named and all(named)))
  made = dataclasses.replace(
    blank(job, folder, dtype),
    tokenizer='' if only_ids else job.tokenizer,
    train=tuple(out.shards('train')),
    test=tuple(out.shards('test')),
    documents=state.documents,
    test_documents=state.test_documents,
    fields=describe_fields(state) if state.ignored else '',
    counts=tally.totals(state.documents),
  )
  made = splits.hashed(
    with_held_out(job, made),
    lambda *_: job.report(job.size, state.train + state.test),
  )
  at = state.max_id_at if state.max_id == made.max_token else ''
  return dataclasses.replace(made, max_token_at=_without_folders(at))


def _without_folders(name: str) -> str:
  """Shortens an absolute path, because token folders go to other machines."""
  return pathlib.PurePath(name).name if os.path.isabs(name) else name


def describe_fields(state: writer.State) -> str:
  """Names the fields that were used and ignored, for the summary."""
  used, ignored = (
    ', '.join(x[:40] for x in xs) for xs in (state.used, state.ignored)
  )
  text = f'fields used: {used}' + (f'; ignored: {ignored}' if ignored else '')
  form = conversations.recognize([*state.used, *state.ignored])
  if form is not None and not set(form.required) <= set(state.used):
    text += f' (data.field={"+".join(form.required)} reads them as chat data)'
  return text


def mixed_kinds(file: inputs.Input) -> UserError:
  """Returns the error for a source that has both text and conversations."""
  got, expected = 'both text and chat data in one source', 'one kind'
  fix = 'list them as separate sources in data.mixture'
  return UserError([Problem(file.url, got, expected, fix)])


def blank(job: Job, folder: pathlib.Path, dtype: str) -> Manifest:
  """Returns a manifest without shards."""
  return Manifest(
    root=str(folder),
    dtype=dtype,
    tokenizer='',
    tokenizer_name=_without_folders(job.options.tokenizer),
    max_token=-1,
    train=(),
    test=(),
    documents=0,
    fingerprint='',
    settings={x: getattr(job.options, x) for x in SOURCE_SETTINGS},
    key=job.key,
  )


def with_held_out(job: Job, made: Manifest) -> Manifest:
  """Returns a manifest with held-out tokens, or raises UserError."""
  if not job.listing.test and splits.needs_tail(made):
    made = splits.hold_out_tail(made)
  if not made.train and job.options.eval_path != EVERYTHING:
    where = f'data.path={job.options.path}'
    raise UserError([Problem(where, 'no text to train on', 'some text', '')])
  if not made.test:
    where = job.listing.test[0].url
    raise UserError([Problem(where, 'no text to hold out', 'some text', '')])
  return made


def read(
  job: Job, file: inputs.Input, progress: Callable[[int], None] | None = None
) -> Iterator[reading.Chunk]:
  """Yields the chunks of one of a job's inputs."""
  own = job.options
  return inputs.read(
    file, own.field, own.token_dtype, progress, own.skip_unusable, own.reading
  )


def _pieces(
  job: Job, state: writer.State, limit: int, tally: damage.Tally
) -> Iterator[tuple[encoding.Piece, encoding.Position]]:
  """Yields what follows the position in `state`.

  Compressed input cannot be entered in the middle, so the current file is read
  again up to that position, without being tokenized.
  """
  start, tokens = state.position, state.train + state.test
  files = job.files
  done = first_byte = sum(x.size for x in files[: start.input])
  size = job.size

  def advance(count: int) -> None:
    nonlocal done
    done += count

  for index in range(start.input, len(files)):
    file, end = files[index], done + files[index].size
    held_out = index >= len(job.listing.train) if job.listing.test else None
    cutter = encoding.Cutter(held_out)
    count = ids = 0
    reached = float(done)  # The bytes of input that the pieces so far cover.
    for chunk in read(job, file, advance):
      if isinstance(chunk, inputs.Conversations):
        raise mixed_kinds(file)
      if isinstance(chunk, inputs.Documents):
        state.note_fields(
          getattr(chunk, 'used', ()), getattr(chunk, 'ignored', ())
        )
        tally.add(chunk, (done - first_byte) / size if size else 0.0)
        found = list(cutter.add_all(chunk.texts, chunk.continues))
      else:
        _inspect_ids(chunk, file.url, ids, limit, state)
        first, held = not ids, bool(held_out)
        found = [encoding.Piece(chunk, chunk.nbytes, first, False, held)]
        ids += len(chunk)
      # The reader is ahead of the pieces, which share its bytes by their size.
      ahead = sum(x.size for x in found) + cutter.pending
      rate = (min(done, end) - reached) / max(1, ahead)
      for piece in found:
        count += 1
        reached += rate * piece.size
        if (index, count) > start[:2]:
          yield piece, tally.position(index, count, round(reached))
      if (index, count) <= start[:2]:
        job.report(start.done, tokens)
    for piece in cutter.add('', ends=True):
      if (index, count + 1) > start[:2]:
        yield piece, tally.position(index, count + 1, end)
    done = end
    tally.finish_input()
    yield encoding.end_of_input(), tally.position(index + 1, 0, end)


def _inspect_ids(
  ids: manifest.Tokens, file: str, start: int, limit: int, state: writer.State
) -> None:
  """Refuses impossible ids, and records where the largest one is."""
  if not len(ids):
    return
  for k in (int(ids.argmin()), int(ids.argmax())):
    at, token = f'{file}, position {start + k}', int(ids[k])
    if not 0 <= token <= limit:
      expected = f'an id from 0 to {limit}'
      fix = 'check data.token_dtype'
      raise UserError([Problem(at, f'token {token}', expected, fix)])
    if token > state.max_id:
      state.max_id, state.max_id_at = token, at


def _layouts(job: Job) -> list[inputs.TokenFile]:
  """Returns the layout of each input, if all are uncompressed token files."""
  found = []
  for file in job.files:
    layout = inputs.token_file(file, job.options.token_dtype)
    if layout is None:
      return []
    found.append(layout)
  return found


def _in_place(
  job: Job, folder: pathlib.Path, layouts: Sequence[inputs.TokenFile]
) -> Manifest:
  """Returns a manifest whose shards are ranges of the token files."""
  dtype, size = np.dtype(layouts[0].dtype), manifest.SHARD_TOKENS
  by_url = {x.url: y for x, y in zip(job.files, layouts, strict=True)}

  def shards(files: Sequence[inputs.Input]) -> tuple[Shard, ...]:
    return tuple(
      Shard(url, min(size, x.tokens - k), x.offset + k * dtype.itemsize)
      for url, x in ((file.url, by_url[file.url]) for file in files)
      for k in range(0, x.tokens, size)
    )

  made = dataclasses.replace(
    blank(job, folder, dtype.str),
    train=shards(job.listing.train),
    test=shards(job.listing.test),
    documents=len(layouts),
    test_documents=len(job.listing.test),
  )
  made, state = with_held_out(job, made), writer.State(job.key)

  def inspect(shard: Shard, ids: manifest.Tokens) -> None:
    start = (shard.offset - by_url[shard.name].offset) // dtype.itemsize
    _inspect_ids(ids, shard.name, start, 2**32 - 1, state)
    state.train += len(ids)
    job.report(state.train * dtype.itemsize, state.train)

  if any(inputs.is_remote(url) for url in by_url):
    first = made.train[0]
    if inputs.is_remote(first.name):
      probed = min(first.tokens, _PROBED_TOKENS) * dtype.itemsize
      data = prepared.read_range(first.name, first.offset, probed)
      inspect(first, np.frombuffer(data, dtype))
    stamps = [(x.size, x.version) for x in job.files], made.tokens('train')
    fingerprint = xxhash.xxh3_128_hexdigest(repr(stamps).encode())
    made = dataclasses.replace(made, fingerprint=fingerprint)
  else:
    made = splits.hashed(made, inspect)
  return dataclasses.replace(
    made, max_token=state.max_id, max_token_at=state.max_id_at
  )
