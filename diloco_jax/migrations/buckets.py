"""What earlier releases have left in a bucket or its staging folder."""

import pathlib

from diloco_jax.bucket import capture
from diloco_jax.bucket.manifest import Manifest
from diloco_jax.host.fs import folders
from diloco_jax.run_dir import RunDir

PRIVATE_KEY = str(
  RunDir().private_key
)  # Only a manifest of version 0.3.0 lists it.


def count_files(folder: pathlib.Path, head: Manifest) -> None:
  """Declares the folders complete that version 0.6.0 had not uploaded yet."""
  for path, item in capture.scan(folder).items():
    if item.is_folder and not item.matches(head.entries.get(path)):
      folders.count_files(folder / path)
