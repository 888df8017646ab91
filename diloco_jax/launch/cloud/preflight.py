"""Checks the corpus, gcloud and the address quota before any machine is billed."""

from collections.abc import Mapping
import math
import posixpath
from typing import NamedTuple

from diloco_jax.data import options as data_options
from diloco_jax.data.text.inputs import listing
from diloco_jax.data.text.inputs import names
from diloco_jax.data.text.token_cache import manifest
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import filesystems
from diloco_jax.launch.cloud import gcloud
from diloco_jax.planner import sizing

TOKENIZE = (
  'prepare it once with `diloco-jax tokenize --out=FOLDER`, and copy that folder to'
  ' a bucket'
)
_TOKEN_BYTES_PER_BYTE = 1.2  # Four bytes for a token of 3.5 characters.
_COMPRESSION = 3  # Of text in a compressed or Parquet file.
_PACKED = (*names.COMPRESSED, '.parquet')
_TOKEN_FILES = ('.bin', '.npy')


class Corpus(NamedTuple):
  """The disk space that remote data takes on every host."""

  gib: float
  unmeasured: tuple[str, ...]  # Why `gib` may be too low.


def corpus(values: Mapping[str, object], *, measure: bool) -> Corpus:
  """Estimates the caches of the remote sources that the settings name.

  Only `measure` contacts an object store. Otherwise a URL counts as tokens.

  Raises:
    UserError: The mixture is malformed.
  """
  limit = str(values.get('data.limit', 0))
  data = data_options.DataOptions(
    path=str(values.get('data.path') or ''),
    mixture=str(values.get('data.mixture') or ''),
    eval_path=str(values.get('data.eval_path') or ''),
    limit=int(limit) if limit.isdecimal() else 0,
  )
  raw, tokens, unmeasured = 0.0, 0.0, []
  for own in (x.options for x in data_options.sources(data)):
    for path in filter(None, (own.path, own.eval_path)):
      if path.startswith(listing.LIBRARIES) and not own.limit:
        unmeasured.append(f'the size of {path} is unknown')
      elif filesystems.is_remote(path):
        try:
          text, ready = _sizes(path) if measure else (0, math.inf)
        except Exception as e:  # The machines may have other credentials.
          unmeasured.append(f'{path} cannot be listed from here: {e}')
        else:
          raw, tokens = raw + (0 if own.limit else text), tokens + ready
  try:
    cache_gib = float(str(values.get('data.cache_gib')))
  except ValueError:
    cache_gib = data.cache_gib
  gib = raw / sizing.GIB + min(tokens / sizing.GIB, cache_gib)
  return Corpus(gib, tuple(unmeasured))


def _sizes(url: str) -> tuple[float, float]:
  """Returns the bytes that text will take as tokens, and those of tokens."""
  store, path = filesystems.filesystem(url)
  if store.isfile(posixpath.join(path, manifest.FILE)):
    return 0, store.du(path)
  found = listing.find(url)
  files = (*found.train, *found.test)
  tokens = sum(x.size for x in files if x.name.endswith(_TOKEN_FILES))
  text = sum(
    x.size * (_COMPRESSION if x.name.lower().endswith(_PACKED) else 1)
    for x in files
  )
  return _TOKEN_BYTES_PER_BYTE * (text - tokens), tokens


def check_alpha(shell: gcloud.Shell, project: str, zone: str) -> None:
  """Raises UserError if gcloud's component `alpha` does not work."""
  group = f'{gcloud.REQUEST} list'
  line = gcloud.command(project, zone, group, '--format=json', alpha=True)
  try:
    shell(line)
  except UserError as e:
    expected = 'a working one, for flex-start and reservations'
    fix = 'if it is missing, run `gcloud components install alpha`'
    raise UserError(
      [Problem('`gcloud alpha`', gcloud.output_of(e), expected, fix)]
    ) from e


def check_addresses(project: gcloud.Project, slices: int, hosts: int) -> str:
  """Returns a warning if the quota of external addresses cannot be read, or ''.

  Raises:
    UserError: The regions lack an address for each host of a new run.
  """
  regions = list(dict.fromkeys(x.rpartition('-')[0] for x in project.zones))
  try:
    free = [project.free_addresses(x) for x in regions]
  except UserError as e:
    return f'the address quota was not checked: {e}'
  if math.inf in free:
    return ''
  # The syncer takes one address in the first region.
  room = sum(max(0, x - (k == 0)) // hosts for k, x in enumerate(free))
  if room >= slices:
    return ''
  machines = project.all(gcloud.INSTANCE, project.zones[0])
  # The addresses in use may be this run's own, and it must stay supervised.
  if any(x.is_ours for x in machines) or project.own_slices():
    return ''
  each = (f'{x:.0f} in {y}' for x, y in zip(free, regions, strict=True))
  problem = Problem(
    f'the quota {gcloud.ADDRESSES}',
    f'free external addresses: {", ".join(each)}',
    f'{1 + slices * hosts}, one for the syncer and each host of a slice',
    'raise the quota, add a --zone in another region, or lower --slices',
  )
  raise UserError([problem])
