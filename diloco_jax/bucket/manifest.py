"""The manifests of one part of a run, of which only the newest counts.

A manifest lists the blocks of every file, and names the process that owns the
part. Manifests are numbered and are only ever created, never overwritten, so of
two processes that write the same number exactly one succeeds.
"""

import json
import re
from typing import NamedTuple

from diloco_jax.bucket.store import Store
from diloco_jax.bucket.store import StoreError
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

FORMAT = 1
MANIFESTS, BLOCKS = 'manifests', 'blocks'
BLOCK_BYTES = 16 << 20
LEASE_S_MAX = 3600.0
_BYTES_MAX = 256 << 20
_NAME = re.compile(r'[0-9]{12}\.json')
BLOCK_NAME = re.compile(r'([0-9]{1,12})-[0-9a-f]{32}')


class DamagedError(Exception):
  """The store holds something other than what a run wrote."""


class Block(NamedTuple):
  """One object with a piece of a file. Its name is never used again."""

  name: str  # The epoch of its writer, and a random part.
  size: int
  sha256: str


class Entry(NamedTuple):
  """A file, or a folder that never changes and is stored as a tar archive."""

  is_folder: bool
  mtime_ns: int
  blocks: tuple[Block, ...]

  @property
  def size(self) -> int:
    return sum(x.size for x in self.blocks)


class Manifest(NamedTuple):
  """One complete state of a part."""

  number: int
  epoch: int  # The number of the manifest with which the owner took over.
  owner: str  # A random ID of the owning process.
  host: str
  lease_s: float
  released: bool  # The owner has ended, with everything uploaded.
  rollbacks: int  # How often an owner's last files were lost.
  version: str  # A random ID that changes whenever `entries` does.
  wall_s: float  # When the files were captured; only for messages.
  entries: dict[str, Entry]

  def block_names(self) -> set[str]:
    return {x.name for entry in self.entries.values() for x in entry.blocks}


def name_of(number: int) -> str:
  return f'{MANIFESTS}/{number:012d}.json'


def encode(manifest: Manifest) -> bytes:
  return json.dumps({'format': FORMAT, **manifest._asdict()}).encode()


def check_path(path: str) -> str:
  """Returns a path if it stays inside its folder. Raises DamagedError."""
  if {'', '.', '..'} & set(path.split('/')) or not path.isprintable():
    raise DamagedError(f'the path {path[:200]!r} is not inside the run')
  return path


def _typed[T](value: object, kind: type[T]) -> T:
  if not isinstance(value, kind) or type(value) is not kind:
    raise ValueError(f'{value!r:.40} is not of type {kind.__name__}')
  return value


def _number(value: object, low: float, high: float) -> float:
  if not isinstance(value, int | float) or not low <= value <= high:
    raise ValueError(f'{value!r:.40} is not a number from {low} to {high}')
  return value


def _block(name: str, size: int, sha256: str) -> Block:
  if not BLOCK_NAME.fullmatch(name):
    raise ValueError(f'{name!r:.60} is not the name of a block')
  _number(size, 1, BLOCK_BYTES)
  return Block(name, _typed(size, int), _typed(sha256, str))


def _entry(is_folder: bool, mtime_ns: int, blocks: list[Block]) -> Entry:
  _number(mtime_ns, 0, 2**63 - 1)
  checked = tuple(_block(*x) for x in blocks)
  return Entry(_typed(is_folder, bool), _typed(mtime_ns, int), checked)


def decode(data: bytes, number: int, url: str) -> Manifest:
  """Parses a manifest, which is untrusted input.

  Raises:
    DamagedError: It is malformed, or names a path outside the run.
    UserError: A newer version of the library wrote it.
  """
  try:
    fields = json.loads(data)
    if _typed(fields['format'], int) > FORMAT:
      got, expected = f'a run in format {fields["format"]}', f'format {FORMAT}'
      raise UserError([Problem(url, got, expected, 'upgrade diloco_jax')])
    return Manifest(
      number=number,
      epoch=int(_number(fields['epoch'], 1, number)),
      owner=_typed(fields['owner'], str),
      host=ascii(_typed(fields['host'], str))[1:-1][:200],
      lease_s=_number(fields['lease_s'], 0, LEASE_S_MAX),
      released=_typed(fields['released'], bool),
      rollbacks=int(_number(fields['rollbacks'], 0, number)),
      version=_typed(fields['version'], str),
      wall_s=_number(fields['wall_s'], 0, 2**36),
      entries={
        check_path(path): _entry(*entry)
        for path, entry in _typed(fields['entries'], dict).items()
      },
    )
  except (ValueError, TypeError, KeyError, RecursionError) as e:
    raise DamagedError(f'{url}/{name_of(number)} is damaged: {e!r}') from e


def numbers(store: Store) -> list[int]:
  """Returns the numbers of the stored manifests, oldest first."""
  return [int(x[:12]) for x in store.names(MANIFESTS) if _NAME.fullmatch(x)]


def newest(store: Store) -> Manifest | None:
  """Returns the manifest that counts, or None if the part was never written."""
  for _ in range(5):  # Its owner may replace it between the two requests.
    found = numbers(store)
    if not found:
      return None
    data = store.read(name_of(found[-1]), _BYTES_MAX)
    if data is not None:
      return decode(data, found[-1], store.url)
  raise StoreError(f'the newest manifest of {store.url} keeps disappearing')
