"""Finds a participant's copy of the run's corpus, or reads the syncer's."""

from collections.abc import Callable
import dataclasses
import functools
import json
import posixpath
import threading
import time
from typing import Self

from diloco_jax.config.schema import RunConfig
from diloco_jax.data import options
from diloco_jax.data import provenance
from diloco_jax.data.text import remote
from diloco_jax.data.text.token_cache import manifest
from diloco_jax.data.text.token_cache import prepared
from diloco_jax.data.text.token_cache import supplied
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.runs.directory import invitations
from diloco_jax.runs.directory import shared_corpus
from diloco_jax.transport import reading
from diloco_jax.transport.base import TransportOptions

_ROOT = 'syncer://tokens'


@dataclasses.dataclass(frozen=True)
class Syncer:
  """Asks for the shared corpus. Data workers get a copy of this object.

  Attributes:
    patience_s: The longest outage that a request waits out.
    is_leaving: Returns whether this process has stopped waiting for the syncer.
  """

  access: invitations.Access
  transport: TransportOptions
  patience_s: float
  is_leaving: Callable[[], bool]

  def __reduce__(self) -> tuple[type[Self], tuple[object, ...]]:
    """Makes a data worker wait until its island ends it."""
    return type(self), (self.access, self.transport, self.patience_s, bool)

  def _ask(self, request: object) -> bytes:
    access, deadline = self.access, time.monotonic() + self.patience_s
    return reading.read(
      access.address.partition(',')[0],
      access.credential,
      self.transport,
      access.trust,
      json.dumps(request).encode(),
      lambda: (
        self.is_leaving()
        or time.monotonic() > deadline
        or not threading.main_thread().is_alive()
      ),
    )

  def download(self, key: str, piece: remote.Piece) -> bytes:
    name = posixpath.basename(piece.url)
    data = self._ask([key, name, piece.start, piece.stop])
    if len(data) != piece.stop - piece.start:
      raise OSError(f'The syncer has sent a wrong number of bytes of {name}.')
    return data

  def sources(self) -> dict[str, supplied.Source]:
    """Returns the sources that are shared, by their paths. Raises UserError or OSError."""
    found = {}
    for path, text in json.loads(self._ask(None)).items():
      made = manifest.parse(text.encode(), _ROOT)
      if not prepared.is_self_contained(made):  # It could name a local file.
        got = 'a manifest with files outside its folder'
        raise UserError([Problem("the syncer's corpus", got, '', '')])
      found[path] = supplied.Source(
        made, functools.partial(self.download, shared_corpus.key_of(made))
      )
    return found


def check_present(run: RunConfig) -> None:
  """Raises UserError if the syncer's config names data that this machine lacks."""
  data = run.data
  if run.names_own_data or extensions.is_path(run.task):
    return
  setting, paths = 'data.path', [data.path]
  fix = f'copy it here, or name your data with --config.{setting}'
  if isinstance(data, options.DataOptions):
    paths = [x.options.path for x in options.sources(data)]
    setting = 'data.mixture' if data.mixture else setting
    fix += ", or ask the run's owner for an invitation with --share_data"
  for path in paths:
    is_local = path and ':' not in path and not supplied.find(path)
    if is_local and not provenance.existing(path):
      got = f"{path}, a path on the syncer's machine that does not exist here"
      raise UserError([Problem(setting, got, '', fix)])
