"""Recognizes an input's compression and format, and streams its content."""

import bz2
from collections.abc import Callable, Generator, Iterator
import contextlib
import gzip
import lzma
import re
import sys
from typing import IO, cast
import zlib

import numpy as np

from diloco_jax.data.text.inputs import base
from diloco_jax.data.text.inputs import libraries
from diloco_jax.data.text.inputs import listing
from diloco_jax.data.text.inputs import names
from diloco_jax.data.text.inputs import records
from diloco_jax.data.text.inputs import text_formats
from diloco_jax.data.text.inputs import token_files
from diloco_jax.errors import UserError
from diloco_jax.host.fs import filesystems
from diloco_jax.host.fs.text import control_share
from diloco_jax.migrations import readers

Chunk = base.Documents | base.Conversations | np.ndarray
_HEAD_BYTES = 64 << 10
_SIGNATURES = {
  'gzip': rb'\x1f\x8b\x08',
  'zstd': rb'\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18',
  'bzip2': rb'BZh[1-9](1AY&SY|\x17rE8P)',
  'xz': rb'\xfd7zXZ\x00',
  'Parquet': rb'PAR1\x15',
  'Arrow': rb'ARROW1\x00\x00',
  'Arrow stream': rb'\xff{4}...\x00',
  'ArrayRecord': rb'\x83\xaf\x70\xd1\x0d\x88\x4a\x3f',
  'zip': rb'PK\x03\x04',
  'tar': rb'.{257}ustar(\x00|  \x00)',
  'Git LFS': rb'version https://git-lfs\S+\r?\noid ',
}
_COMPRESSIONS = ('gzip', 'zstd', 'bzip2', 'xz')
_BY_SUFFIX = {'.parquet': 'Parquet', '.arrow': 'Arrow stream'} | dict.fromkeys(
  names.ARRAY_RECORD, 'ArrayRecord'
)


def _inflates(head: bytes) -> bool:
  try:
    return bool(zlib.decompressobj(wbits=31).decompress(head, _HEAD_BYTES))
  except zlib.error:
    return False


def _format(head: bytes, url: str, token_dtype: str) -> str:
  if head.startswith(
    (token_files.NPY, token_files.LIT_GPT, *token_files.LLM_C)
  ):
    return 'token'
  suffix = names.suffix(url)
  for name, signature in _SIGNATURES.items():
    if re.match(signature, head, re.DOTALL):
      # Token ids can begin like gzip's short signature.
      if name == 'gzip' and suffix in names.TOKENS and not _inflates(head):
        break
      return name
  if suffix in names.TOKENS and (token_dtype or control_share(head)):
    return 'token'
  return _BY_SUFFIX.get(suffix, 'text')


def _decompressed(stream: IO[bytes], kind: str) -> IO[bytes]:
  if kind == 'gzip':
    return cast(IO[bytes], gzip.GzipFile(fileobj=stream, mode='rb'))
  if kind == 'bzip2':
    return bz2.BZ2File(stream)
  if kind == 'xz':
    return lzma.LZMAFile(stream)
  if sys.version_info >= (3, 14):
    from compression import zstd
  else:
    from backports import zstd
  # Archives that `zstd --long` wrote need the largest window.
  options: dict[int, int] = {zstd.DecompressionParameter.window_log_max: 31}
  return cast(IO[bytes], zstd.ZstdFile(stream, options=options))


def _open(url: str) -> IO[bytes]:
  if not filesystems.is_remote(url):
    return open(url, 'rb')
  store, path = filesystems.filesystem(url)
  return cast(IO[bytes], store.open(path, 'rb', block_size=8 << 20))


def _head(stream: IO[bytes]) -> bytes:
  head = stream.read(_HEAD_BYTES)
  stream.seek(0)
  return head


@contextlib.contextmanager
def _blaming(where: Callable[[], str]) -> Iterator[None]:
  """Turns the many exceptions of the libraries into one message."""
  try:
    yield
  except (UserError, MemoryError):
    raise
  except EOFError as e:
    got, fix = 'a truncated archive', 'download or copy it again'
    raise base.refusal(where(), got, 'a complete file', fix) from e
  except Exception as e:
    got = f'{type(e).__name__}: {e}'[:300]
    raise base.refusal(where(), got, 'readable, undamaged data') from e


def _content(
  stream: IO[bytes],
  url: str,
  field: str,
  token_dtype: str,
  path: str,
  skips: bool,
  rules: readers.Reading,
) -> Generator[Chunk]:
  """Reads an uncompressed stream; `path` is its local file, if it has one."""
  head = _head(stream)
  if not head:
    return
  kind = _format(head, url, token_dtype)
  if kind == 'token':
    layout = token_files.layout(head, url, token_dtype)
    yield from token_files.read(stream, layout, url)
    return
  if kind == 'text':
    whole = len(head) < _HEAD_BYTES
    yield from text_formats.read(stream, head, whole, field, url, skips, rules)
    return
  if kind == 'Parquet':
    rows = libraries.parquet(stream, field, url)
  elif kind.startswith('Arrow'):
    rows = libraries.arrow(stream, kind == 'Arrow', field, url)
  elif kind == 'ArrayRecord':
    rows = libraries.array_record(stream, path)
  elif kind == 'Git LFS':
    raise base.refusal(url, 'a Git LFS pointer', 'data', 'run git lfs pull')
  else:
    raise base.refusal(url, f'a {kind} archive', 'a data file', 'unpack it')
  yield from records.chunks(rows, field, url, skips)


def _file(
  url: str, field: str, token_dtype: str, skips: bool, rules: readers.Reading
) -> Generator[tuple[Chunk, int]]:
  """Yields a file's chunks, each with the stored bytes read so far."""
  with _blaming(lambda: url), contextlib.ExitStack() as stack:
    stream = stored = stack.enter_context(_open(url))
    path = '' if filesystems.is_remote(url) else url
    kind = _format(_head(stored), url, token_dtype)
    if kind == 'token' and url.lower().endswith('.gz'):
      kind = 'gzip'  # A damaged archive must not pass for token ids.
    if kind in _COMPRESSIONS:
      stream, path = stack.enter_context(_decompressed(stored, kind)), ''
    chunks = _content(stream, url, field, token_dtype, path, skips, rules)
    stack.callback(chunks.close)
    with _blaming(lambda: f'{url}, near byte {stored.tell()}'):
      for chunk in chunks:
        yield chunk, stored.tell()


def _chunks(
  source: base.Input,
  field: str,
  token_dtype: str,
  skips: bool,
  rules: readers.Reading,
) -> Generator[tuple[Chunk, int]]:
  if source.url.startswith(listing.LIBRARIES) and not source.parts:
    with _blaming(lambda: source.url):
      for found in records.chunks(
        libraries.dataset(source), field, source.url, skips
      ):
        yield found, 0
    return
  before = position = 0
  for url in source.parts or (source.url,):
    chunks = _file(url, field, token_dtype, skips, rules)
    with contextlib.closing(chunks):
      for chunk, offset in chunks:
        position = before + offset
        yield chunk, position
    before = position


def read(
  source: base.Input,
  field: str = '',
  token_dtype: str = '',
  progress: Callable[[int], None] | None = None,
  skips: bool = False,
  rules: readers.Reading = readers.NEWEST_READING,
) -> Iterator[Chunk]:
  """Yields an input's documents or token ids in chunks of a few megabytes.

  Args:
    source: an input that `find` listed.
    field: the field that holds the text; by default, "text".
    token_dtype: the type of a raw token file's ids; by default, it is inferred.
    progress: called with the number of stored bytes newly read.
    skips: whether unreadable records are left out; see `base.Texts`.
    rules: Those of the run, which may have begun with an earlier reader.

  Raises:
    UserError: naming the file, the place and the cause.
  """
  reported, left = 0, source.limit
  with contextlib.closing(
    _chunks(source, field or 'text', token_dtype, skips, rules)
  ) as all_:
    for chunk, position in all_:
      if progress and reported < position <= source.size:
        progress(position - reported)
        reported = position
      if source.limit and isinstance(chunk, base.Conversations):
        chunk = chunk._replace(items=chunk.items[:left])
        if not (left := left - len(chunk.items)):
          yield chunk
          break
      elif source.limit:
        if not isinstance(chunk, base.Documents):
          got = 'token files, which have no documents to count'
          raise base.refusal(source.url, got, 'text', 'unset data.limit')
        complete = len(chunk.texts) - chunk.continues
        if complete >= left:
          yield base.Documents(chunk.texts[:left])
          break
        left -= complete
      yield chunk
  if progress and reported < source.size:
    progress(source.size - reported)


def token_file(
  source: base.Input, token_dtype: str = ''
) -> base.TokenFile | None:
  """The layout of an uncompressed token file, or None for other inputs."""
  url = source.url
  if source.limit or not source.size or url.lower().endswith(names.COMPRESSED):
    return None
  with _blaming(lambda: url):
    store, path = filesystems.filesystem(url)
    head = store.cat_file(path, start=0, end=min(_HEAD_BYTES, source.size))
    if _format(head, url, token_dtype) != 'token':
      return None
    layout = token_files.layout(head, url, token_dtype)
    return token_files.checked(layout, source.size, url)
