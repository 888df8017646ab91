"""Removes a run from its URL, under the ownership that a writer would need."""

import uuid

from diloco_jax.bucket import blocks
from diloco_jax.bucket import manifest
from diloco_jax.bucket import ownership
from diloco_jax.bucket.store import Store
from diloco_jax.host.fs import folders
from diloco_jax.host.fs import locations


def _copy(owner: ownership.Owner, target: Store) -> None:
  """Writes the manifest last, so that an interrupted copy is no run."""
  head = owner.head._replace(released=True)
  for block in (x for entry in head.entries.values() for x in entry.blocks):
    (data,) = blocks.verified(owner.store, [block])
    target.write_all({f'{manifest.BLOCKS}/{block.name}': data})
  target.write_all({manifest.name_of(head.number): manifest.encode(head)})


def remove(url: str, copy: str = '') -> None:
  """Removes a run that one process has written, and its staging folder.

  Args:
    url: The run. An empty manifest remains, so that no earlier owner can publish.
    copy: An unused URL, which receives the run first.

  Raises:
    UserError, TakenOverError: Another process owns the run.
    StoreError, DamagedError: The run is either still whole, or removed.
  """
  store = Store(url).below(locations.MAIN)
  before = ownership.wait_until_free(store, lambda _: False)
  if before is not None and before.entries:
    owner = ownership.Owner(store, before)
    owner.claim()
    if copy:
      _copy(owner, Store(copy).below(locations.MAIN))
    owner.publish({}, uuid.uuid4().hex, before.wall_s, released=True)
    owner.sweep()
  folders.remove(locations.staging(url, locations.MAIN))
