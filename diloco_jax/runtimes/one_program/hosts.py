"""How the processes of one program agree, and exchange parts of arrays.

All processes call the same methods in the same order. They use sockets instead of
collectives, which time out while one host tokenizes a corpus or downloads a run.
"""

from collections.abc import Callable, Iterator, Sequence
import contextlib
import itertools
import pathlib
import tempfile

import jax
import numpy as np

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.island.multihost import group
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import multihost
from diloco_jax.storage import arrays
from diloco_jax.training import local_shards
from diloco_jax.training import platforms


@contextlib.contextmanager
def _connected() -> Iterator[None]:
  try:
    yield
  except (EOFError, OSError):
    raise RuntimeError(
      'another process of this program has ended; start all of them again to'
      ' resume from the last checkpoint'
    ) from None


@_connected()
def _send(link: group.Link, value: object) -> None:
  group.send(link.orders, {'value': value})


@_connected()
def _receive(link: group.Link) -> PyTree:
  return group.receive(link.orders)['value']


@_connected()
def _send_part(
  link: group.Link, part: local_shards.Part, x: arrays.Host
) -> None:
  _send(link, part)
  link.orders.send_bytes(x.tobytes())


def _receive_parts(
  link: group.Link, dtype: np.dtype[np.generic]
) -> Iterator[tuple[local_shards.Part, arrays.Host]]:
  while (part := _receive(link)) is not None:
    with _connected():
      values = np.frombuffer(link.orders.recv_bytes(), dtype)
    yield (
      tuple(map(tuple, part)),
      values.reshape([end - begin for begin, end in part]),
    )


class PeerError(RuntimeError):
  """Another process of the program has had an error."""


class Hosts:
  """All processes. The first one owns the run directory."""

  def __init__(self, links: Sequence[group.Link] = ()):
    """Takes the links to all other processes, or the one link to the first."""
    self._links = links
    self.is_alone = not links
    self.is_first = self.is_alone or jax.process_index() == 0

  def for_another_thread(self) -> 'Hosts':
    """Returns the same processes, over the second connection of each link."""
    return Hosts([x._replace(orders=x.arrays) for x in self._links])

  def share[T](self, value: T) -> T:
    """Returns the JSON value that the first process has passed."""
    if not self.is_first:
      received: T = _receive(self._links[0])
      return received
    for link in self._links:
      _send(link, value)
    return value

  def gather[T](self, value: T) -> list[T]:
    """Returns the JSON values of all processes."""
    if self.is_first:
      return self.share([value, *map(_receive, self._links)])
    _send(self._links[0], value)
    return self.share([])

  @contextlib.contextmanager
  def failing_together(self) -> Iterator[None]:
    """Raises a UserError or a storage error in all processes, if one has it."""
    try:
      yield
    except UserError as error:
      self.gather(list(error.problems))
      raise
    except (OSError, ValueError) as error:
      self.gather(str(error))
      raise
    failures: list[str | list[list[str]] | None] = self.gather(None)
    for process, failure in enumerate(failures):
      if isinstance(failure, str):
        raise ValueError(f'process {process}: {failure}')
      if failure:
        raise UserError(
          [
            Problem(f'process {process}, {where}', *rest)
            for where, *rest in failure
          ]
        )

  def check(self) -> None:
    """Raises PeerError if another process has failed within `checking`."""
    for process, failure in enumerate(self.gather('')):
      if failure:
        raise PeerError(f'process {process}: {failure}')

  @contextlib.contextmanager
  def checking(self) -> Iterator[None]:
    """Passes any error on to the other processes, at their next `check`."""
    try:
      yield
    except PeerError:
      raise
    except Exception as error:
      self.gather(repr(error))
      raise
    self.check()

  def require_same(self, what: str, value: str, fix: str) -> None:
    """Raises UserError unless all processes pass the same value."""
    values = self.gather(value)
    for process, x in enumerate(values):
      if x != values[0]:
        expected = f'{values[0]}, as in process 0'
        raise UserError(
          [Problem(f'{what} of process {process}', x, expected, fix)]
        )

  def visible(self, folder: pathlib.Path | None) -> pathlib.Path | None:
    """Returns the first process's folder if all see it, and otherwise None."""
    with contextlib.ExitStack() as stack:
      name = ''
      if self.is_first:
        name = stack.enter_context(
          tempfile.NamedTemporaryFile(dir=folder, prefix='.')
        ).name
      probe = pathlib.Path(self.share(name))
      return probe.parent if all(self.gather(probe.exists())) else None

  def collect(self, x: jax.Array) -> arrays.Host | None:
    """Returns the whole array in the first process, and None in the others."""
    if self.is_alone:
      return np.array(arrays.uncached(x))
    own = local_shards.given_by(jax.process_index(), x)
    if self.is_first:
      received = (
        y for link in self._links for y in _receive_parts(link, x.dtype)
      )
      return local_shards.assembled(
        x.shape, x.dtype, itertools.chain(own, received)
      )
    for part, values in own:
      _send_part(self._links[0], part, values)
    _send(self._links[0], None)
    return None

  def distribute(
    self,
    read: Callable[[arrays.Region], arrays.Host],
    like: jax.ShapeDtypeStruct,
  ) -> jax.Array:
    """Returns a sharded array, whose parts only the first process reads."""
    parts = {}
    with self.failing_together():
      if self.is_first:
        self._send_shards(read, like)
        own = local_shards.held_by(0, like.sharding, like.shape)
        parts = {x: read(local_shards.slices(x)) for x in own}
      else:
        parts = dict(_receive_parts(self._links[0], like.dtype))
    held = local_shards.Parts(like.shape, like.dtype, parts)
    return jax.make_array_from_callback(
      like.shape, like.sharding, lambda index: np.array(held[index or ()])
    )

  def _send_shards(
    self,
    read: Callable[[arrays.Region], arrays.Host],
    like: jax.ShapeDtypeStruct,
  ) -> None:
    try:
      for link in self._links:
        for part in local_shards.held_by(
          link.process, like.sharding, like.shape
        ):
          _send_part(link, part, read(local_shards.slices(part)))
    finally:
      for link in self._links:
        _send(link, None)

  def close(self) -> None:
    for link in self._links:
      link.orders.close()
      link.arrays.close()


def connect(host: str | None) -> list[group.Link]:
  """Returns new links to the other processes, given the result of `meet`."""
  return [] if host is None else multihost.connect(host)


def meet(seat: multihost.Seat) -> str | None:
  """Starts JAX, and returns the first process's host, or None if it is alone."""
  if jax.distributed.is_initialized() and jax.process_count() > 1:
    return multihost.meet_running()
  if seat.rank >= seat.processes or (seat.coordinator and seat.processes == 1):
    expected = (
      f'at least {max(2, seat.rank + 1)} with this --rank and --coordinator'
    )
    raise UserError(
      [Problem('mesh.processes', str(seat.processes), expected, '')]
    )
  if seat.rank and not seat.coordinator:
    raise UserError(
      [Problem('--rank', 'a value without --coordinator', '', '')]
    )
  if seat.processes > 1:
    return multihost.meet(seat)
  platforms.require()
  return None
