"""Tells URLs from local paths, and names the local folders of a URL."""

import hashlib
import os
import pathlib
import re

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import user_folders

Location = str | os.PathLike[str]

MAIN = 'main'  # The part of a run that `train` or `syncer` writes.
STAGING_VARIABLE = 'DILOCO_JAX_STAGING_DIR'

_SCHEMES = {'gs': 'gs', 'gcs': 'gs', 's3': 's3'}
# `pathlib.Path` reduces the two slashes of a URL to one.
_URL = re.compile(
  r'([a-z][a-z0-9+.-]*)://|(gs|gcs|s3a?|az|abfss?|hdfs|https?|file):/',
  re.IGNORECASE,
)


def split(location: Location) -> tuple[str, str]:
  """Returns the scheme, which is empty for a local path, and the rest."""
  text = os.fspath(location)
  if (match := _URL.match(text)) is None:
    return '', text
  # What `pathlib.Path` leaves of file:///path is still an absolute path.
  root = '/' if (match[2] or '').lower() == 'file' else ''
  return (match[1] or match[2]).lower(), root + text[match.end() :]


def is_url(location: Location) -> bool:
  """Returns whether a location is a URL of any scheme."""
  return bool(split(location)[0])


def unsupported(url: str) -> UserError:
  """Returns the error for a URL whose store cannot be used."""
  got = f'the scheme {split(url)[0]}://'
  return UserError([Problem(url, got, 'a local path, gs:// or s3://', '')])


def url_of(location: Location) -> str | None:
  """Returns the canonical form of a URL, or None for a local path.

  Raises:
    UserError: The URL does not name a folder in a supported store.
  """
  text = os.fspath(location)
  scheme, path = split(text)
  if not scheme:
    return None
  if scheme not in _SCHEMES:
    raise unsupported(text)
  names = [x for x in path.split('/') if x]
  # The client libraries read ? and # as the start of an object's version.
  if not names or {'.', '..'} & set(names) or re.search('[?#]', text):
    expected = f'{scheme}://BUCKET/FOLDER without ?, #, . or .. as a folder'
    raise UserError([Problem(text, 'a malformed URL', expected, '')])
  return f'{_SCHEMES[scheme]}://{"/".join(names)}'


def require_local(location: Location, name: str, fix: str = '') -> None:
  """Raises UserError if the argument `name` is a URL."""
  if is_url(location):
    where = f'{name}={os.fspath(location)}'
    raise UserError([Problem(where, 'a URL', 'a local path', fix)])


def _home(url: str) -> pathlib.Path:
  root = os.environ.get(STAGING_VARIABLE) or user_folders.cache() / 'buckets'
  require_local(root, STAGING_VARIABLE)
  digest = hashlib.sha256(url.encode()).hexdigest()[:12]
  return pathlib.Path(root).expanduser().absolute() / digest


def _name(url: str) -> str:
  return re.sub(r'[^\w-]', '_', url.rpartition('/')[2], flags=re.ASCII)[:60]


def staging(url: str, part: str) -> pathlib.Path:
  """Returns the run directory in which this machine writes a part of a run."""
  return _home(url) / part / _name(url)


def download(url: str) -> pathlib.Path:
  """Returns the run directory into which this machine reads a run."""
  return _home(url) / 'download' / _name(url)
