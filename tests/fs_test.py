"""Atomic writes, locks and the one test for URLs."""

import errno
import fcntl
import os
import pathlib
from unittest import mock

import pytest

from diloco_jax.host.fs import disk
from diloco_jax.host.fs import filesystems
from diloco_jax.host.fs import locations


def test_a_failed_write_leaves_the_old_file_and_nothing_else(tmp_path):
  path = tmp_path / 'file'
  disk.write_atomic(path, 'old')
  with (
    mock.patch.object(os, 'fsync', side_effect=OSError(errno.ENOSPC, 'full')),
    pytest.raises(OSError, match='full'),
  ):
    disk.write_atomic(path, 'new')
  assert [x.read_text() for x in tmp_path.iterdir()] == ['old']


@pytest.mark.parametrize(('umask', 'mode'), [(0o077, 0o600), (0o002, 0o664)])
def test_a_written_file_follows_the_umask(umask, mode, tmp_path):
  before = os.umask(umask)
  try:
    disk.write_atomic(tmp_path / 'file', '')
  finally:
    os.umask(before)
  assert (tmp_path / 'file').stat().st_mode & 0o777 == mode


def test_locks(tmp_path):
  with (tmp_path / 'lock').open('a+') as one, open(one.name) as other:
    assert disk.lock(one.fileno(), shared=True)
    assert not disk.lock(other.fileno(), wait=False)
    assert not disk.lock_if_possible(other.fileno(), wait=False)
    assert disk.lock(other.fileno(), shared=True, wait=False)
    disk.unlock(one.fileno())
    assert disk.lock(other.fileno(), wait=False)
    with mock.patch.object(fcntl, 'flock', side_effect=OSError('no locks')):
      assert disk.lock_if_possible(one.fileno())
      with pytest.raises(OSError, match='no locks'):
        disk.lock(one.fileno())


@pytest.mark.parametrize(
  ('text', 'scheme', 'rest'),
  [
    ('gs://bucket/run', 'gs', 'bucket/run'),
    ('S3://bucket', 's3', 'bucket'),
    ('file:///data/a', 'file', '/data/a'),
    ('/data/copy-of-http://site', '', '/data/copy-of-http://site'),
    ('hf:name/model', '', 'hf:name/model'),
  ],
)
def test_urls(text, scheme, rest):
  assert locations.split(text) == (scheme, rest)
  assert locations.is_url(text) == bool(scheme)
  assert filesystems.is_remote(text) == (scheme not in ('', 'file'))
  if scheme:  # pathlib drops slashes.
    assert locations.split(pathlib.Path(text)) == (scheme, rest)
