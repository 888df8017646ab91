"""Opens and uploads prepared folders, on disk or in a bucket."""

from collections.abc import Callable, Iterable, Iterator
import contextlib
import dataclasses
import os
import posixpath

from diloco_jax.data import provenance
from diloco_jax.data.text import inputs
from diloco_jax.data.text.token_cache import manifest
from diloco_jax.data.text.token_cache import writer
from diloco_jax.data.text.token_cache.manifest import Manifest
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations


def root_of(path: str) -> str:
  """Returns a URL without its trailing slash, or an absolute path."""
  path = path.removeprefix('file://')
  if locations.is_url(path):
    return path.rstrip('/')
  return os.path.abspath(os.path.expanduser(path))


@contextlib.contextmanager
def _accessing(url: str) -> Iterator[None]:
  try:
    yield
  except UserError:
    raise
  except Exception as e:  # Each storage client has its own exceptions.
    got = f'{type(e).__name__}: {e}'
    fix = 'check the name and the permissions'
    raise UserError([Problem(url, got, 'an accessible location', fix)]) from e


def stored(root: str) -> Manifest | None:
  """Returns the manifest in a folder, or None if it has none."""
  file = posixpath.join(root, manifest.FILE)
  if not locations.is_url(root):
    if not os.path.isfile(file):
      return None
    with _accessing(file), open(file, 'rb') as opened:
      return manifest.parse(opened.read(), root)
  with _accessing(root):
    fs, path = inputs.filesystem(file)
    try:
      return manifest.parse(fs.cat_file(path), root)
    except FileNotFoundError:
      return None


def is_self_contained(made: Manifest) -> bool:
  """Returns whether all shards are files that `tokenize` writes into its folder."""
  return all(writer.SHARD.fullmatch(x.name) for x in made.train + made.test)


def check_sizes(made: Manifest) -> None:
  """Raises UserError if a local shard is missing or too short."""
  for shard in made.train + made.test:
    if not locations.is_url(made.location(shard)):
      made.check_size(shard)


def _names(root: str) -> Iterable[str]:
  if not locations.is_url(root):
    with _accessing(root):
      return os.listdir(root) if os.path.isdir(root) else []
  with _accessing(root):
    fs, path = inputs.filesystem(root)
    fs.invalidate_cache()
    try:
      found = fs.ls(path, detail=False)
    except FileNotFoundError:
      return []
    return [posixpath.basename(x) for x in found if x.rstrip('/') != path]


def check_not_unfinished(root: str) -> None:
  """Raises UserError if a local folder without a manifest holds shards."""
  if not locations.is_url(root) and any(map(writer.is_own, _names(root))):
    problem = Problem(
      f'data.path={root}',
      'an unfinished token folder',
      f'a folder with {manifest.FILE}',
      'let `tokenize` finish, or run it again to resume',
    )
    raise UserError([problem])


def check_free(root: str) -> None:
  """Raises UserError if a destination holds files of another kind."""
  for name in sorted(_names(root)):
    is_own = writer.is_own(name) or name in provenance.TOKENIZER_NAMES
    if not name.startswith('.') and not is_own:
      got = f'a folder that contains {name}'
      raise UserError([Problem(f'--out={root}', got, 'an empty folder', '')])


def upload(made: Manifest, url: str, tick: Callable[[], None]) -> Manifest:
  """Copies a local cache to a bucket. The manifest is written last."""
  with _accessing(url):
    fs, path = inputs.filesystem(url)
    for name in sorted({shard.name for shard in made.train + made.test}):
      fs.put_file(posixpath.join(made.root, name), posixpath.join(path, name))
      tick()
    fs.pipe_file(posixpath.join(path, manifest.FILE), made.to_json().encode())
  return dataclasses.replace(made, root=url)


def read_range(url: str, offset: int, size: int) -> bytes:
  """Returns a range of a file in a bucket."""
  with _accessing(url):
    fs, path = inputs.filesystem(url)
    return bytes(fs.cat_file(path, start=offset, end=offset + size))
