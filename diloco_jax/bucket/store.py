"""The few operations on an object store that the copy of a run needs."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
import contextlib
import copy
import functools
from typing import cast

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import filesystems

TIMEOUT_S = 300.0  # For one request, including the client library's retries.
_REQUESTS = 16  # In flight at once.


class StoreError(Exception):
  """A request failed, and may or may not have taken effect."""


class DeniedError(StoreError):
  """The store has refused the credentials."""


class Store:
  """The objects below one URL. Every method may raise `StoreError`."""

  def __init__(self, url: str) -> None:
    """Raises UserError if the library for the URL is missing."""
    self.url = url
    try:
      self._fs, self._root = filesystems.filesystem(url)
    except UserError:
      raise
    except Exception as e:
      raise StoreError(_in_short(e)) from e

  def below(self, folder: str) -> 'Store':
    """Returns the objects below a folder of this URL."""
    store = copy.copy(self)
    store.url, store._root = f'{self.url}/{folder}', f'{self._root}/{folder}'
    return store

  def check_bucket(self) -> None:
    """Raises UserError if the bucket does not exist."""
    bucket = self._root.partition('/')[0]

    async def exists() -> bool:
      try:
        await self._fs._ls(bucket)
      except FileNotFoundError:
        return False
      return True

    if not self._run([exists])[0]:
      got, fix = f'no bucket named {bucket}', 'create it, or correct the URL'
      raise UserError([Problem(self.url, got, 'an existing bucket', fix)])

  def names(self, folder: str = '') -> list[str]:
    """Returns the names of the objects and folders directly in a folder."""
    path = f'{self._root}/{folder}'.rstrip('/')

    async def names() -> list[str]:
      with contextlib.suppress(FileNotFoundError):
        found = await self._fs._ls(path, detail=False, refresh=True)
        paths = {x.rstrip('/') for x in found} - {path}
        return sorted(x.rpartition('/')[2] for x in paths)
      return []

    return self._run([names])[0]

  def read(self, name: str, limit: int) -> bytes | None:
    """Returns at most `limit` bytes of an object, or None if it is missing."""
    return self.read_all([(name, limit)])[0]

  def read_all(self, wanted: Iterable[tuple[str, int]]) -> list[bytes | None]:
    """Like `read`, for several objects concurrently."""

    async def read(name: str, limit: int) -> bytes | None:
      with contextlib.suppress(FileNotFoundError):
        path = f'{self._root}/{name}'
        return bytes(await self._fs._cat_file(path, start=0, end=limit))
      return None

    return self._run(functools.partial(read, *x) for x in wanted)

  def write_all(self, objects: Mapping[str, bytes]) -> None:
    """Writes objects concurrently. Each appears whole or not at all."""

    async def write(name: str, data: bytes) -> None:
      await self._fs._pipe_file(f'{self._root}/{name}', data)

    self._run(functools.partial(write, *x) for x in objects.items())

  def create(self, name: str, data: bytes) -> bool:
    """Writes an object unless it exists, and returns whether it did.

    The store decides atomically: gcsfs sends `ifGenerationMatch=0` and s3fs
    sends `If-None-Match: *`. A request that the library repeats may find the
    object that its first attempt wrote, so False does not prove a rival.
    """

    async def create() -> bool:
      try:
        await self._fs._pipe_file(f'{self._root}/{name}', data, mode='create')
      except OSError as e:
        # s3fs recognizes a failed condition only in the words of AWS.
        reply = getattr(e.__cause__, 'response', None) or {}
        status = reply.get('ResponseMetadata', {}).get('HTTPStatusCode')
        if isinstance(e, FileExistsError) or status == 412:
          return False
        raise
      return True

    return self._run([create])[0]

  def delete_all(self, names: Iterable[str]) -> None:
    """Deletes those of the objects that exist."""

    async def delete(name: str) -> None:
      with contextlib.suppress(FileNotFoundError):
        await self._fs._rm_file(f'{self._root}/{name}')

    self._run(functools.partial(delete, x) for x in names)

  def _run[T](self, requests: Iterable[Callable[[], Awaitable[T]]]) -> list[T]:
    """Runs requests, and again with new credentials if they are denied."""
    requests = list(requests)
    with contextlib.suppress(DeniedError):
      return self._attempt(requests)
    filesystems.forget_credentials(self.url)
    try:
      self._fs, _ = filesystems.filesystem(self.url)
    except Exception as e:  # The file of credentials may be half written.
      raise DeniedError(_in_short(e)) from e
    return self._attempt(requests)

  def _attempt[T](
    self, requests: Iterable[Callable[[], Awaitable[T]]]
  ) -> list[T]:
    """Runs requests on fsspec's event loop, and leaves none of them running."""
    from fsspec import asyn

    async def run_all() -> list[T]:
      room = asyncio.Semaphore(_REQUESTS)

      async def run(request: Callable[[], Awaitable[T]]) -> T:
        async with room, asyncio.timeout(TIMEOUT_S):
          return await request()

      async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(run(x)) for x in requests]
      return [x.result() for x in tasks]

    try:
      return cast(list[T], asyn.sync(self._fs.loop, run_all))
    except ExceptionGroup as e:  # The libraries share no base class of errors.
      cause = e.exceptions[0]
      kind = DeniedError if filesystems.is_denied(cause) else StoreError
      raise kind(_in_short(cause)) from e


def _in_short(error: Exception) -> str:
  return ' '.join(f'{type(error).__name__}: {error}'.split())[:300]


def refusal(url: str, error: Exception) -> UserError:
  """Returns the error for a store or a staging folder that cannot be used."""
  if isinstance(error, OSError):
    expected = 'a local folder with room for a copy of the run'
    fix = 'make room, or set DILOCO_JAX_STAGING_DIR'
  else:
    expected = 'a store that answers with an intact run'
    fix = filesystems.advice(url)
  return UserError([Problem(url, str(error), expected, fix)])
