"""Finds the files of a corpus and streams their documents or tokens.

`find` lists the inputs of a path, and `read` yields one input in chunks of a
few megabytes. docs/data.md describes the formats.
"""

from diloco_jax.data.text.inputs.base import Conversations
from diloco_jax.data.text.inputs.base import Documents
from diloco_jax.data.text.inputs.base import Input
from diloco_jax.data.text.inputs.base import TokenFile
from diloco_jax.data.text.inputs.listing import Listing
from diloco_jax.data.text.inputs.listing import find
from diloco_jax.data.text.inputs.reading import read
from diloco_jax.data.text.inputs.reading import token_file
from diloco_jax.host.fs.filesystems import filesystem
from diloco_jax.host.fs.filesystems import is_remote

__all__ = [
  'Conversations',
  'Documents',
  'Input',
  'Listing',
  'TokenFile',
  'filesystem',
  'find',
  'is_remote',
  'read',
  'token_file',
]
