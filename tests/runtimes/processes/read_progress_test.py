"""A starting process shows progress exactly while it reads data."""

import itertools
import threading
import time

import numpy as np
import pytest

from diloco_jax.runtimes.processes import read_progress
from diloco_jax.storage import parameters


@pytest.fixture
def marker(tmp_path, monkeypatch):
  monkeypatch.setattr(read_progress, 'EVERY_S', 0.01)
  return tmp_path / 'marker'


@pytest.mark.skipif(
  not read_progress.COUNTERS.exists(), reason='Only Linux counts reads.'
)
def test_a_restore_by_orbax_is_progress(tmp_path, marker):
  params = {'w': np.random.default_rng(0).random(1 << 20, np.float32)}
  parameters.save(tmp_path / 'model', params)
  parameters.load(tmp_path / 'model')  # Imports must not count as the restore.
  deadline = time.monotonic() + 60  # Only for a test that hangs.
  with read_progress.shown(marker):
    while not marker.exists() and time.monotonic() < deadline:
      parameters.load(tmp_path / 'model')
  assert marker.exists()


@pytest.mark.parametrize(
  ('text', 'expected'),
  [
    (lambda k: f'rchar: {k * read_progress.MIN_BYTES}\nwchar: 0\n', True),
    (lambda k: f'rchar: {k * 4096}\nwchar: {k << 30}\n', False),  # Polling.
    (lambda k: '', False),
  ],
)
def test_only_substantial_reads_count(marker, monkeypatch, text, expected):
  looks, has_looked = itertools.count(), threading.Event()

  class Counters:
    def read_text(self, encoding):
      if (k := next(looks)) == 3:
        has_looked.set()
      return text(k)

  monkeypatch.setattr(read_progress, 'COUNTERS', Counters())
  with read_progress.shown(marker):
    assert has_looked.wait(60)
  assert marker.exists() == expected
