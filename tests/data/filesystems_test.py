"""The clients that users get for object stores."""

import threading

import gcsfs
import pytest

from diloco_jax.bucket import reading
from diloco_jax.bucket.store import Store
from diloco_jax.data.text import remote
from diloco_jax.data.text.inputs import listing
from diloco_jax.errors import UserError
from diloco_jax.host.fs import filesystems
from tests.data import object_store

pytestmark = pytest.mark.integration


@pytest.mark.parametrize('scheme', object_store.SCHEMES)
def test_a_second_creation_is_declined(scheme):
  with object_store.serve(scheme) as bucket:
    store = Store(bucket.url)
    assert [store.create('a', x) for x in (b'1', b'2')] == [True, False]
    assert store.read('a', 1) == b'1'


def test_a_stalled_connection_is_given_up(monkeypatch):
  monkeypatch.setattr(filesystems, 'SILENCE_S', 0.3)
  with object_store.serve('gs') as bucket:
    url = bucket.put('a', b'tokens')
    client, _ = filesystems.filesystem(url)
    assert type(client) is gcsfs.core.GCSFileSystem

    def stall_once(request):
      bucket.admits = lambda _: True
      request.connection.recv(1)  # Until the client hangs up.

    bucket.admits, found = stall_once, []
    reader = threading.Thread(
      target=lambda: found.append(remote.download(remote.Piece(url, '', 0, 6))),
      daemon=True,
    )
    reader.start()
    reader.join(60)
    assert found == [b'tokens']


@pytest.mark.parametrize('read', [reading.local, listing.find])
def test_a_refusal_names_the_login(read):
  def refuse(request):
    request.send_error(403)

  with object_store.serve('gs') as bucket:
    bucket.admits = refuse
    with pytest.raises(
      UserError, match='gcloud auth application-default login'
    ):
      read(f'{bucket.url}/run')
