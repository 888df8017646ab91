"""The bounded cache of remote byte ranges."""

from concurrent import futures
import os
from unittest import mock

import pytest

from diloco_jax.data.text import inputs
from diloco_jax.data.text import remote
from diloco_jax.errors import UserError

SIZE = 4096
DATA = bytes(k // SIZE for k in range(20 * SIZE))


@pytest.fixture
def filesystem(monkeypatch):
  fake = mock.Mock()
  fake.cat_file.side_effect = lambda url, start, end: DATA[start:end]
  fake.size.return_value = len(DATA)
  monkeypatch.setattr(inputs, 'filesystem', lambda url: (fake, url))
  monkeypatch.setattr(remote, 'RETRY_DELAYS_S', (0, 0))
  return fake


def read(folder, k, version='1', limit=5 * SIZE):
  piece = remote.Piece('s3://b/x', version, k * SIZE, (k + 1) * SIZE)
  cache = remote.RangeCache(folder, limit)
  return cache.read(piece, piece.start + 1, piece.start + 3)


def test_the_least_recently_used_pieces_are_evicted(tmp_path, filesystem):
  for k in range(20):
    assert read(tmp_path, k) == bytes([k, k])
    files = list((tmp_path / 'pieces').iterdir())
    assert sum(x.stat().st_size for x in files) <= 5 * SIZE
    for file in files:  # The clock of the file system may be coarse.
      os.utime(file, (0, file.stat().st_mtime - 10))
    read(tmp_path, 0)
  assert filesystem.cat_file.call_count == 20


def test_concurrent_readers_download_each_version_once(tmp_path, filesystem):
  with futures.ThreadPoolExecutor(8) as pool:
    got = set(pool.map(lambda k: read(tmp_path, 3, str(k // 8)), range(16)))
  assert got == {b'\3\3'}
  assert filesystem.cat_file.call_count == 2


def test_errors_and_partial_downloads_are_retried(tmp_path, filesystem):
  filesystem.cat_file.side_effect = [TimeoutError(), b'part', DATA[:SIZE]]
  assert read(tmp_path, 0) == b'\0\0'


def test_a_partial_download_is_never_kept(tmp_path, filesystem):
  filesystem.cat_file.side_effect = [b'part'] * 3
  with pytest.raises(OSError, match='keeps failing: 4 of 4096 bytes'):
    read(tmp_path, 0)
  assert not list((tmp_path / 'pieces').iterdir())


@pytest.mark.usefixtures('filesystem')
def test_a_truncated_piece_is_downloaded_again(tmp_path):
  read(tmp_path, 2)
  next((tmp_path / 'pieces').iterdir()).write_bytes(b'')
  assert read(tmp_path, 2) == b'\2\2'


@pytest.mark.usefixtures('filesystem')
def test_a_short_object_and_an_unwritable_folder_are_named(tmp_path):
  with pytest.raises(UserError, match=r's3://b/x: got only 81920 bytes'):
    read(tmp_path, 20)
  (tmp_path / 'file').touch()
  with pytest.raises(UserError, match=r'data.cache_dir'):
    read(tmp_path / 'file', 0)
