"""Opens local paths and object stores through fsspec."""

import contextlib
import logging
import os
import re
from typing import TYPE_CHECKING

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations

if TYPE_CHECKING:
  import fsspec

SILENCE_S = 60.0  # Until a request to Cloud Storage is retried.
_EXTRAS = {'gs': 'gcs', 'gcs': 'gcs', 's3': 's3'}
_DENIED = re.compile(
  r'^Forbidden: |credentials|provided token|token has expired'
  r'|SSO (session|token)|token from sso|login session',
  re.IGNORECASE,
)


def is_remote(url: str) -> bool:
  """Whether this is a URL rather than a path on this machine."""
  return locations.split(url)[0] not in ('', 'file')


def advice(url: str) -> str:
  """Returns what to check if a request to an object store fails."""
  if url.startswith(('gs://', 'gcs://')):
    return (
      'check the URL and the network; outside Google Cloud, log in with '
      '`gcloud auth application-default login`'
    )
  return 'check the URL, the credentials and the network'


def is_denied(error: BaseException) -> bool:
  """Returns whether a request has failed for its credentials."""
  is_unauthorized = getattr(error, 'code', None) == 401
  is_forbidden = isinstance(error, PermissionError)
  return is_unauthorized or is_forbidden or bool(_DENIED.search(str(error)))


def renewal(url: str) -> str:
  """Returns how to give a running process new credentials."""
  if url.startswith(('gs://', 'gcs://')):
    return 'log in again with `gcloud auth application-default login`'
  if 'AWS_ACCESS_KEY_ID' in os.environ:
    return 'start the command again on this machine with new AWS_* variables'
  return 'renew the credentials in ~/.aws/credentials or with `aws sso login`'


def forget_credentials(url: str) -> None:
  """Makes the next call of `filesystem` read the credentials again."""
  with contextlib.suppress(Exception):  # Then no client is cached.
    type(filesystem(url)[0]).clear_instance_cache()


def _is_not_raised(record: logging.LogRecord) -> bool:
  """gcsfs logs the traceback of an error that it then raises to its caller."""
  return record.funcName != 'retry_request' or not record.exc_info


def _gcs(options: dict[str, object]) -> 'fsspec.AbstractFileSystem':
  import aiohttp
  from gcsfs import core

  logging.getLogger('gcsfs').addFilter(_is_not_raised)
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

  scheme, path = locations.split(url)
  if not is_remote(url):
    return fsspec.filesystem('file'), os.path.abspath(os.path.expanduser(path))
  if scheme not in _EXTRAS:
    raise locations.unsupported(url)
  options: dict[str, object] = {'use_listings_cache': False}
  try:
    if scheme == 's3':
      return fsspec.filesystem(scheme, **options), path.rstrip('/')
    return _gcs(options), path.rstrip('/')
  except ImportError as e:
    got = f'no library for {scheme}://'
    fix = f"pip install 'diloco_jax[{_EXTRAS[scheme]}]'"
    raise UserError([Problem(url, got, '', fix)]) from e
