"""The token ranges that a syncer serves to those who are invited with its data.

A request is JSON: `null` for the manifests by their source's path, or the list of such a
path, a shard's name, and the start and the end of a range of bytes.
"""

import functools
import json
import pathlib

from diloco_jax.config.schema import RunConfig
from diloco_jax.data import options
from diloco_jax.data import provenance
from diloco_jax.data.text.token_cache import prepared
from diloco_jax.data.text.token_cache.manifest import Manifest
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import invitations

RANGE_BYTES_MAX = 1 << 24


def manifests(run: RunConfig, workdir: pathlib.Path) -> dict[str, Manifest]:
  """Returns the manifest of each source. Raises UserError if one cannot be shared."""
  expected = 'a run whose data.path or data.mixture names local token folders'
  if not (isinstance(run.data, options.DataOptions) and run.data_source):
    raise UserError(
      [Problem('--share_data', 'a run without text', expected, '')]
    )
  located = provenance.located(RunDir(workdir).provenance, run.data)
  assert isinstance(located, options.DataOptions)
  found = {}
  for named, here in zip(
    options.sources(run.data), options.sources(located), strict=True
  ):
    root = prepared.root_of(here.options.path)
    made = None if locations.is_url(root) else prepared.stored(root)
    if made is None or not prepared.is_self_contained(made):
      fix = 'start the syncer with the output of `diloco-jax tokenize`'
      raise UserError([Problem('--share_data', root, expected, fix)])
    found[named.options.path] = made
  return found


class Supplier:
  """Answers requests. It opens only the files that a manifest lists."""

  def __init__(self, run: RunConfig, workdir: pathlib.Path) -> None:
    self._manifests = functools.cache(lambda: manifests(run, workdir))

  def __call__(self, credential: bytes, request: bytes) -> bytes:
    """Answers a verified credential. Raises ValueError or UserError."""
    if not invitations.reads_data(credential):
      raise ValueError('an invitation without --share_data')
    known = self._manifests()
    match json.loads(request):
      case None:
        return json.dumps({k: x.to_json() for k, x in known.items()}).encode()
      case [str(path), str(name), int(start), int(stop)] if path in known:
        return _read(known[path], name, start, stop)
    raise ValueError('a request for something other than the shared tokens')


def _read(made: Manifest, name: str, start: int, stop: int) -> bytes:
  if stop - start > RANGE_BYTES_MAX:
    raise ValueError(f'a range of more than {RANGE_BYTES_MAX:,} bytes')
  for shard in made.train + made.test:
    end = shard.offset + made.nbytes(shard)
    if shard.name == name and shard.offset <= start <= stop <= end:
      data = made.map(shard).view('u1')
      return data[start - shard.offset : stop - shard.offset].tobytes()
  raise ValueError(
    f'bytes {start} to {stop} of {name[:80]!r}, which no shard has'
  )
