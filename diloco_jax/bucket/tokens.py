"""The token and the TLS key of a run in a store, which are objects of their own.

Islands must find the same ones after the syncer's machine is replaced. They are
in no manifest, so reading a run never downloads them, and an access policy can
hide them from those who may only read the model.
"""

import pathlib
import secrets

from diloco_jax.bucket import store as store_lib
from diloco_jax.bucket.store import Store
from diloco_jax.bucket.store import StoreError
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.run_dir import RunDir

_NAME = str(RunDir().token)
_BYTES_MAX = 4096


def restore(store: Store, folder: pathlib.Path, create: bool) -> None:
  """Copies both into a run directory; `create` makes a token if none exists."""
  if create:
    store.create(_NAME, secrets.token_urlsafe(32).encode())
  key = RunDir(folder).private_key
  if key.exists():  # It may have come from an older manifest.
    store.create(key.name, key.read_bytes())
  for path in (RunDir(folder).token, key):
    if secret := store.read(path.name, _BYTES_MAX):
      path.touch(mode=0o600)
      if path.read_bytes() != secret:
        path.write_bytes(secret)


def read(url: str) -> str:
  """Returns the token at a URL. Raises UserError if there is none."""
  folder, _, name = url.rpartition('/')
  token = None
  try:
    if not folder.endswith('/'):  # Otherwise the URL names only a bucket.
      token = Store(folder).read(name, _BYTES_MAX)
  except StoreError as e:
    raise store_lib.refusal(url, e) from e
  if not token or not token.strip() or not token.isascii():
    expected = f'the object `{_NAME}` below the --workdir of the syncer'
    fix = 'start the syncer first'
    raise UserError([Problem(f'--token_file={url}', 'no token', expected, fix)])
  return token.decode().strip()
