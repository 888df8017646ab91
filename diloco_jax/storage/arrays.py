"""The arrays of an Orbax checkpoint, written and read one chunk at a time.

Orbax describes the tree, and TensorStore holds the values in the Zarr layout
that Orbax expects. Orbax's own array handlers are not used: they copy whole
trees, wait at barriers for hosts that may have failed, and reject empty arrays
and paths with glob characters.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
import concurrent.futures
import contextlib
import dataclasses
import itertools
import json
import math
import pathlib
import re
import threading

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
import tensorstore as ts

from diloco_jax import algorithm as A
from diloco_jax.pytrees import PyTree

CHUNK_BYTES = 4 << 20
WRITERS = 4  # arrays that are written concurrently
# The size of the arrays that share a file, and are in memory at once.
BATCH_BYTES = 1 << 30

type Host = npt.NDArray[np.generic]
type Shape = tuple[int, ...]
type Region = tuple[slice, ...]
type Digests = dict[str, str]  # by chunk, named as in Zarr: '2.0'

# TensorStore takes a backslash for a separator, and Orbax the rest for a URL.
_MISREAD = re.compile(r'\\|gs:/|s3:/')
_TREE_FILE = '_METADATA'
# Orbax numbers the saves of a process, so that they must not overlap.
_describing = threading.Lock()


class NotFiniteError(ValueError, RuntimeError):
  """An array that must be finite holds a NaN or an infinity."""


class UnreadableError(ValueError):
  """An array is missing, truncated or altered."""


@dataclasses.dataclass(frozen=True)
class Lazy:
  """An array that is fetched only when it is written, or when NumPy reads it."""

  shape: Shape
  dtype: np.dtype[np.generic]
  fetch: Callable[[], Host]

  def __array__(self, dtype: object = None, copy: object = None) -> Host:
    return self.fetch()


type Source = Host | jax.Array | Lazy


def safe_key(position: int, name: str) -> str:
  """Returns a unique key that is a valid file name and resembles `name`."""
  return f'{position}_{re.sub(r"[^A-Za-z0-9]+", "_", name)[:100]}'


def chunk_shape(x: Source) -> Shape:
  """Returns small chunks that do not cross the boundary of any shard."""
  shard = x.sharding.shard_shape(x.shape) if isinstance(x, jax.Array) else None
  chunk = [max(1, size) for size in shard or x.shape]

  def factor(axis: int) -> int:
    if shard is None or shard[axis] == x.shape[axis]:
      return 2  # The last chunk of an unsharded axis may be smaller.
    return next(k for k in itertools.count(2) if chunk[axis] % k == 0)

  while math.prod(chunk) * x.dtype.itemsize > CHUNK_BYTES:
    axis = min((k for k, size in enumerate(chunk) if size > 1), key=factor)
    chunk[axis] = math.ceil(chunk[axis] / factor(axis))
  return tuple(chunk)


def _bounded(region: Region, shape: Shape) -> Region:
  return tuple(
    slice(*x.indices(size)[:2]) for x, size in zip(region, shape, strict=True)
  )


def _whole(shape: Shape) -> Region:
  return tuple(slice(0, size) for size in shape)


def _within(region: Region, outer: Region) -> Region:
  """Returns `region` relative to the origin of `outer`."""
  return tuple(
    slice(x.start - o.start, x.stop - o.start)
    for x, o in zip(region, outer, strict=True)
  )


def _chunks(
  region: Region, shape: Shape, chunk: Shape
) -> Iterator[tuple[str, Region]]:
  """Yields the name and extent of every chunk that overlaps `region`."""
  ranges = [
    range(x.start // size, math.ceil(x.stop / size))
    for x, size in zip(region, chunk, strict=True)
  ]
  for cell in itertools.product(*ranges):
    extent = tuple(
      slice(k * size, (k + 1) * size)
      for k, size in zip(cell, chunk, strict=True)
    )
    yield '.'.join(map(str, cell)), _bounded(extent, shape)


def uncached(x: jax.Array) -> jax.Array:
  """Returns an alias of a local array. JAX keeps a host copy with what is read."""
  if not isinstance(x, jax.Array) or not x.is_fully_addressable:
    return x
  buffers = [shard.data for shard in x.addressable_shards]
  return jax.make_array_from_single_device_arrays(x.shape, x.sharding, buffers)


def _local_shards(x: Source) -> Iterator[tuple[Region, Host]]:
  """Yields the shards that this process writes; replicas are written once."""
  if isinstance(x, jax.Array):
    for shard in x.addressable_shards:
      if shard.replica_id == 0:
        yield _bounded(shard.index, x.shape), np.asarray(uncached(shard.data))
  else:
    yield _whole(x.shape), x.fetch() if isinstance(x, Lazy) else x


def _digest(values: Host) -> str:
  return A.tree_digest({'': values})


@contextlib.contextmanager
def _reading(key: str) -> Iterator[None]:
  try:
    yield
  except (ValueError, OSError, IndexError) as e:
    reason = str(e).partition('\n')[0][:200]
    raise UnreadableError(f'array {key!r} cannot be read: {reason}') from e


@dataclasses.dataclass(frozen=True)
class StoredArray:
  """An array on disk. Reads raise UnreadableError if a digest differs."""

  key: str
  store: ts.TensorStore
  digests: Mapping[str, str] | None = None  # None: chunks are not verified

  @property
  def shape(self) -> Shape:
    return tuple(self.store.shape)

  @property
  def dtype(self) -> np.dtype[np.generic]:
    return np.dtype(self.store.dtype.numpy_dtype)

  @property
  def chunk(self) -> Shape:
    return tuple(x or 1 for x in self.store.chunk_layout.read_chunk.shape or ())

  def read(self, region: Region | None = None) -> Host:
    """Returns a region, by default the whole array, in a new buffer."""
    region = _bounded(region or _whole(self.shape), self.shape)
    out = np.empty([x.stop - x.start for x in region], self.dtype)
    for name, extent in _chunks(region, self.shape, self.chunk):
      common = tuple(
        slice(max(x.start, y.start), min(x.stop, y.stop))
        for x, y in zip(extent, region, strict=True)
      )
      part = out[_within(common, region)] if out.ndim else out  # A view.
      if common == extent:
        self._read_chunk(name, extent, part)
      else:
        part[...] = self._read_chunk(name, extent)[_within(common, extent)]
    return out

  def place(self, sharding: jax.sharding.Sharding) -> jax.Array:
    """Reads only the shards of this process, straight onto their devices."""
    return jax.make_array_from_callback(self.shape, sharding, self.read)

  def verify(self) -> None:
    """Reads every chunk without keeping it."""
    for name, extent in _chunks(_whole(self.shape), self.shape, self.chunk):
      self._read_chunk(name, extent)

  def _read_chunk(
    self, name: str, extent: Region, out: Host | None = None
  ) -> Host:
    """Reads and verifies a chunk; `out` saves a buffer and a copy."""
    if out is None:
      out = np.empty([x.stop - x.start for x in extent], self.dtype)
    with _reading(self.key):
      ts.array(out, copy=False, write=True).write(self.store[extent]).result()
    if self.digests is not None and self.digests.get(name) != _digest(out):
      raise UnreadableError(f'the values of {self.key!r} were altered')
    return out


class Folder:
  """The arrays in one Orbax checkpoint directory, by key."""

  def __init__(self, path: pathlib.Path, *, packed: bool):
    """Opens nothing yet.

    Args:
      path: The directory.
      packed: Whether the arrays share one OCDBT database, which accepts any
        key. Otherwise every chunk is a file, so that hosts can write
        independently, and the keys must come from `safe_key`.
    """
    self.path = path.resolve()
    self._packed = packed
    self._context = ts.Context()
    self._transaction: ts.Transaction | None = None
    self._database = self.path
    # Orbax leaves its database unmerged below a path with glob characters.
    unmerged = self.path / 'ocdbt.process_0'
    if unmerged.is_dir() and not (self.path / 'manifest.ocdbt').exists():
      self._database = unmerged

  def _spec(self, key: str) -> dict[str, object]:
    files = {'driver': 'file', 'path': f'{self._database}/'}
    kvstore: Mapping[str, object] = {**files, 'path': f'{self.path}/{key}/'}
    if self._packed:
      kvstore = {'driver': 'ocdbt', 'base': files, 'path': key}
    return {
      'driver': 'zarr',
      'kvstore': kvstore,
      'store_data_equal_to_fill_value': True,
      'fill_missing_data_reads': False,
    }

  def describe(self, tree: PyTree) -> None:
    """Has Orbax record the structure of `tree`; its leaves are ignored."""
    # Importing Orbax takes a second, which only those who save should pay.
    from etils import epath  # type: ignore[import-untyped, unused-ignore]
    import orbax.checkpoint as ocp

    class StructureOnly(ocp.type_handlers.NumpyHandler):  # type: ignore[misc, unused-ignore]
      async def serialize(self, *_: object, **__: object) -> Sequence[object]:  # type: ignore[override, unused-ignore]
        return []

    handler = ocp.PyTreeCheckpointHandler(
      use_ocdbt=self._packed,
      type_handler_registry=ocp.type_handlers.create_type_handler_registry(
        (np.ndarray, StructureOnly()),
        (jax.Array, ocp.type_handlers.ArrayHandler()),  # Orbax warns without.
      ),
    )
    blank = jax.tree.map(lambda _: np.zeros(1), tree)
    with _describing:
      handler.save(epath.Path(self.path), args=ocp.args.PyTreeSave(blank))

  def keys(self) -> list[str]:
    """Returns the keys of the arrays that Orbax has recorded."""
    try:
      tree = json.loads((self.path / _TREE_FILE).read_text(encoding='utf-8'))
      return [
        '.'.join(str(x['key']) for x in leaf['key_metadata'])
        for leaf in tree['tree_metadata'].values()
        if not leaf['value_metadata']['skip_deserialize']
      ]
    except (OSError, ValueError, KeyError, TypeError) as e:
      raise UnreadableError(f'{_TREE_FILE} cannot be read: {e!r}') from e

  def create(self, sources: Mapping[str, Source]) -> None:
    """Creates arrays without values, so that every host can write to them."""
    if misread := _MISREAD.search(self.path.as_posix()):
      raise ValueError(f'Orbax misreads a path that contains {misread[0]}')
    pending = [
      ts.open(
        {
          **self._spec(key),
          'dtype': x.dtype.name,
          'metadata': {
            'shape': x.shape,
            'chunks': chunk_shape(x),
            'compressor': None,
          },
        },
        create=True,
        context=self._context,
        transaction=self._transaction,
      )
      for key, x in sources.items()
    ]
    for error in [future.exception() for future in pending]:
      if isinstance(error, BaseException):
        raise error

  def write(
    self, sources: dict[str, Source], finite: Sequence[str] = ()
  ) -> dict[str, Digests]:
    """Writes this process's shards, and returns the digests of their chunks.

    Args:
      sources: Arrays that `create` was told of. Each is removed from the
        dictionary when its turn comes, so that its memory is freed early.
        Another thread may clear the dictionary to cancel the rest.
      finite: The keys of the arrays that must be finite.

    Raises:
      NotFiniteError: One of those arrays is not finite.
    """

    def write_one(key: str) -> Digests:
      x = sources.pop(key, None)
      try:
        return {} if x is None else self._write(key, x, key in finite)
      except BaseException:
        sources.clear()
        raise

    keys = list(sources)
    with concurrent.futures.ThreadPoolExecutor(WRITERS, 'array') as pool:
      return dict(zip(keys, pool.map(write_one, keys), strict=True))

  def pack(self, sources: dict[str, Source]) -> dict[str, Digests]:
    """Like `create` and `write`, but a packed folder gets one file for each batch."""
    digests: dict[str, Digests] = {}
    while sources:
      batch, size = {}, 0
      while sources and size < BATCH_BYTES:
        key = next(iter(sources))
        x = batch[key] = sources.pop(key)
        size += math.prod(x.shape) * x.dtype.itemsize
      try:
        with ts.Transaction(atomic=True) as self._transaction:
          self.create(batch)
          digests |= self.write(batch)
      finally:
        self._transaction = None
    return digests

  def _write(self, key: str, x: Source, must_be_finite: bool) -> Digests:
    stored = self.open(key)
    must_be_finite &= bool(jnp.issubdtype(x.dtype, jnp.inexact))
    digests = {}
    for region, shard in _local_shards(x):
      for name, extent in _chunks(region, stored.shape, stored.chunk):
        values: np.ndarray = np.asarray(
          shard[_within(extent, region)], order='C'
        )
        if must_be_finite and not np.isfinite(values).all():
          raise NotFiniteError(f'{key} is not finite')
        digests[name] = _digest(values)
        stored.store[extent].write(
          values, can_reference_source_data_indefinitely=True
        ).result()
    return digests

  def open(
    self, key: str, digests: Mapping[str, str] | None = None
  ) -> StoredArray:
    """Opens an array without reading its values. Raises UnreadableError."""
    with _reading(key):
      store = ts.open(
        self._spec(key),
        open=True,
        context=self._context,
        transaction=self._transaction,
      )
      return StoredArray(key, store.result(), digests)


def count_chunks(x: Source) -> int:
  """Returns the number of chunks that all processes together must write."""
  pairs = zip(x.shape, chunk_shape(x), strict=True)
  return math.prod(math.ceil(size / chunk) for size, chunk in pairs)
