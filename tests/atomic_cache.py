"""Makes JAX write the entries of its compilation cache atomically.

Otherwise, one island may read an entry that another is still writing. JAX then
warns, and warnings are errors in the tests.
"""

import os
import uuid

from etils import epath


def install():
  """Patches the paths that JAX uses, so that JAX need not be imported yet."""
  write_in_place = epath.Path.write_bytes

  def write_bytes(path, data):
    if not path.name.endswith('-cache'):
      return write_in_place(path, data)
    # `disk.replacing` would wait for the disk after every compilation.
    partial = path.with_name(f'{uuid.uuid4().hex}.partial')
    written = write_in_place(partial, data)
    os.replace(partial, path)
    return written

  epath.Path.write_bytes = write_bytes
