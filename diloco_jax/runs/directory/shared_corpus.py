"""The token ranges that a syncer serves to those who are invited with its data.

A request is JSON: `null` for the manifests by their source's path, or the list of a
source's key, a shard's name, and the start and the end of a range of bytes. An invitation
names its sources by their keys, so it does not cover data that a resume or a branch adds.
"""

import dataclasses
import functools
import json
import pathlib

from diloco_jax.config.schema import RunConfig
from diloco_jax.data import options
from diloco_jax.data import provenance
from diloco_jax.data.text.token_cache import prepared
from diloco_jax.data.text.token_cache import verified
from diloco_jax.data.text.token_cache.manifest import Manifest
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import invitations
from diloco_jax.telemetry import logs

RANGE_BYTES_MAX = 1 << 24


def key_of(made: Manifest) -> str:
  return made.fingerprint[:16]


def _manifests(
  run: RunConfig, workdir: pathlib.Path
) -> dict[str, Manifest | None]:
  """Returns each source's manifest by its path, or None if it cannot be shared."""
  if not isinstance(run.data, options.DataOptions):
    return {run.data.path: None}
  located = provenance.located(RunDir(workdir).provenance, run.data)
  assert isinstance(located, options.DataOptions)
  found = {}
  for named, here in zip(
    options.sources(run.data), options.sources(located), strict=True
  ):
    path = here.options.path
    is_local = path and not locations.is_url(path)
    made = prepared.stored(prepared.root_of(path)) if is_local else None
    is_whole = made is not None and prepared.is_self_contained(made)
    found[named.options.path] = made if is_whole else None
  return found


def grant(run: RunConfig, workdir: pathlib.Path) -> str:
  """Returns the `Participant.corpora` for all sources of a run. Raises UserError."""
  keys = []
  for path, made in _manifests(run, workdir).items():
    if made is None:
      expected = (
        'a run whose data.path or data.mixture names local token folders'
      )
      fix = 'start the syncer with the output of `diloco-jax tokenize`'
      got = path or 'a run without data'
      raise UserError([Problem('--share_data', got, expected, fix)])
    keys.append(key_of(made))
  return '-'.join(keys)


def _for_islands(made: Manifest, path: str, run: RunConfig) -> Manifest:
  """Returns what an island needs of a manifest.

  The other fields name the owner's files and folders. A setting is included
  only if the run's config, which every island receives, has the same value.
  """
  assert isinstance(run.data, options.DataOptions)
  settings = {
    name: value
    for source in options.sources(run.data)
    for name, value in made.settings.items()
    if getattr(source.options, name, None) == value
  }
  return Manifest(
    root='',
    dtype=made.dtype,
    tokenizer=made.tokenizer,
    max_token=made.max_token,
    train=tuple(dataclasses.replace(x, block_checksums='') for x in made.train),
    test=tuple(dataclasses.replace(x, block_checksums='') for x in made.test),
    documents=made.documents,
    test_documents=made.test_documents,
    fingerprint=made.fingerprint,
    summary=(
      f'{path}: {made.tokens("train"):,} tokens for training and '
      f'{made.tokens("test"):,} held out'
    ),
    settings=settings,
    chat=made.chat,
    counts=made.counts,
  )


class Supplier:
  """Answers requests with verified ranges of the files that a manifest lists."""

  def __init__(self, run: RunConfig, workdir: pathlib.Path) -> None:
    self._run = run
    self._workdir = workdir
    self._reported: set[str] = set()

  @functools.cached_property
  def _readers(self) -> dict[str, verified.Reader]:
    """The reader of each source that can be shared, by its path."""
    return {
      path: verified.Reader(made)
      for path, made in _manifests(self._run, self._workdir).items()
      if made is not None
    }

  def __call__(self, credential: bytes, request: bytes) -> bytes:
    """Answers a verified credential. Raises LookupError or ValueError."""
    if not (keys := invitations.corpora_of(credential)):
      raise ValueError('an invitation without --share_data')
    try:
      return self._answer(keys.split('-'), request)
    except UserError as e:
      # The details name this machine's paths, so only its owner gets them.
      if (text := str(e)) not in self._reported:
        self._reported.add(text)
        logs.tell(logs.WARNING, f'the shared tokens cannot be served: {text}')
      raise ValueError(
        "a damaged token folder, which the syncer's log names"
      ) from e

  def _answer(self, keys: list[str], request: bytes) -> bytes:
    shared = {
      path: reader
      for path, reader in self._readers.items()
      if key_of(reader.manifest) in keys
    }
    match json.loads(request):
      case None:
        manifests = {
          path: _for_islands(reader.manifest, path, self._run).to_json()
          for path, reader in shared.items()
        }
        return json.dumps(manifests).encode()
      case [str(key), str(name), int(start), int(stop)]:
        for reader in shared.values():
          if key_of(reader.manifest) == key:
            return _read(reader, name, start, stop)
        raise LookupError('the run no longer shares these tokens')
    raise ValueError('a request for something other than the shared tokens')


def _read(reader: verified.Reader, name: str, start: int, stop: int) -> bytes:
  if stop - start > RANGE_BYTES_MAX:
    raise ValueError(f'a range of more than {RANGE_BYTES_MAX:,} bytes')
  made = reader.manifest
  for shard in made.train + made.test:
    end = shard.offset + made.nbytes(shard)
    if shard.name == name and shard.offset <= start <= stop <= end:
      return reader.read(shard, start - shard.offset, stop - shard.offset)
  raise ValueError(
    f'bytes {start} to {stop} of {name[:80]!r}, which no shard has'
  )
