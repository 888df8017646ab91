"""Credentials expire and are renewed while a process runs."""

import contextlib
import os
import queue
from unittest import mock

import pytest

from diloco_jax.bucket import ownership
from diloco_jax.bucket import reading
from diloco_jax.bucket import writing
from diloco_jax.bucket.mirror import Mirror
from diloco_jax.bucket.staging import Staging
from diloco_jax.bucket.store import DeniedError
from diloco_jax.bucket.store import Store
from diloco_jax.data.text import remote
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations
from diloco_jax.telemetry import logs
from tests.data import object_store

pytestmark = pytest.mark.integration


@pytest.fixture(params=object_store.SCHEMES)
def store(request, tmp_path):
  refresh = 'google.oauth2.credentials.Credentials.refresh'
  with (
    mock.patch(
      refresh, side_effect=AssertionError('This would leave the machine.')
    ),
    object_store.serve(request.param) as served,
  ):
    os.environ[locations.STAGING_VARIABLE] = str(tmp_path)
    os.environ[ownership.LEASE_VARIABLE] = '1'
    served.tokens = served.put('tokens', b'abcd')
    served.login = object_store.Login(served, tmp_path)
    yield served


def test_the_mirror_and_readers_use_the_new_credentials(store, caplog):
  url, said = f'{store.url}/run', queue.Queue()
  with (
    mock.patch.object(logs, 'tell', lambda _, text: said.put(text)),
    writing.staged(url) as folder,
  ):
    store.login.expire()
    (folder / 'config.json').write_text('{}')
    assert ' login`' in said.get(timeout=60)
    with pytest.raises(UserError, match=r'expired|Login required'):
      reading.local(url)
    store.login.renew()
    assert 'work again' in said.get(timeout=60)
  store.login.renew()
  assert (reading.local(url) / 'config.json').read_text() == '{}'
  assert 'Traceback' not in caplog.text


def test_a_stream_of_tokens_uses_them_at_its_next_retry(store, caplog):
  piece = remote.Piece(store.tokens, '', 0, 4)
  assert remote.download(piece) == b'abcd'
  store.login.expire()
  with mock.patch.object(remote, 'time') as clock:
    clock.sleep.side_effect = lambda s: s > 1 and store.login.renew()
    assert remote.download(piece) == b'abcd'
  (warning,) = (x.message for x in caplog.records if x.levelname != 'INFO')
  assert 'is denied' in warning and ' login`' in warning


def test_an_owner_that_was_replaced_during_an_outage_cannot_write(store):
  url = f'{store.url}/run'

  def start():
    with contextlib.closing(Staging(url, locations.MAIN)) as staging:
      mirror = Mirror(Store(url).below(locations.MAIN), staging)
    mirror.restore()
    return mirror

  old = start()
  (old.folder / 'config.json').write_text('old')
  store.login.expire()
  with pytest.raises(DeniedError):
    old.upload()
  store.login.renew()
  os.environ[locations.STAGING_VARIABLE] += '/other'
  new = start()  # It waits until the lease has expired.
  (new.folder / 'config.json').write_text('new')
  new.upload()
  with pytest.raises(ownership.TakenOverError):
    old.upload()
  assert (reading.local(url) / 'config.json').read_text() == 'new'
