"""Opens local paths and object stores through fsspec."""

import os
import re
from typing import TYPE_CHECKING

from diloco_jax.data.inputs import base

if TYPE_CHECKING:
  import fsspec

SILENCE_S = 60.0  # Until a request to Cloud Storage is retried.
_EXTRAS = {'gs': 'gcs', 'gcs': 'gcs', 's3': 's3'}
_URL = re.compile(r'([a-zA-Z][a-zA-Z0-9+]*)://')


def is_remote(url: str) -> bool:
  """Whether this is a URL rather than a path on this machine."""
  return bool(_URL.match(url)) and not url.startswith('file://')


def advice(url: str) -> str:
  """Returns what to check if a request to an object store fails."""
  if url.startswith(('gs://', 'gcs://')):
    return (
      'check the URL and the network; outside Google Cloud, log in with '
      '`gcloud auth application-default login`'
    )
  return 'check the URL, the credentials and the network'


def _gcs(options: dict[str, object]) -> 'fsspec.AbstractFileSystem':
  import aiohttp
  from gcsfs import core

  if os.environ.get('STORAGE_EMULATOR_HOST'):
    options['token'] = 'anon'  # An emulator needs no search for credentials.
  # Without a timeout, a stalled connection blocks its reader for ever.
  timeout = aiohttp.ClientTimeout(sock_connect=SILENCE_S, sock_read=SILENCE_S)
  # The default class asks another service for the bucket's type, and searches
  # for credentials again, before every request.
  return core.GCSFileSystem(requests_timeout=timeout, **options)


def filesystem(url: str) -> tuple['fsspec.AbstractFileSystem', str]:
  """Returns the file system of a path or URL, and the path within it.

  Endpoints and credentials come from the standard environment variables of
  gcsfs and s3fs.

  Raises:
    UserError: if the scheme is not supported or its library is missing.
  """
  import fsspec

  if not is_remote(url):
    path = os.path.expanduser(url.removeprefix('file://'))
    return fsspec.filesystem('file'), os.path.abspath(path)
  scheme, _, path = url.partition('://')
  if scheme not in _EXTRAS:
    raise base.refusal(
      url, f'the scheme {scheme}://', 'a local path, gs:// or s3://'
    )
  options: dict[str, object] = {'use_listings_cache': False}
  try:
    if scheme == 's3':
      return fsspec.filesystem(scheme, **options), path.rstrip('/')
    return _gcs(options), path.rstrip('/')
  except ImportError as e:
    raise base.refusal(
      url,
      f'no library for {scheme}://',
      '',
      f"pip install 'diloco_jax[{_EXTRAS[scheme]}]'",
    ) from e
