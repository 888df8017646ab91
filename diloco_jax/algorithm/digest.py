"""A digest of named arrays."""

from collections.abc import Mapping
import json
from typing import Any

import numpy as np
import xxhash


def tree_digest(tree: Mapping[str, Any]) -> str:
  """Returns the XXH3-128 hash of a fragment's names, dtypes, shapes and bytes.

  The hash is hexadecimal, and does not depend on the order of the names. It
  detects accidental differences, but not forgeries.
  """
  digest = xxhash.xxh3_128()
  for name in sorted(tree):
    array = np.asarray(tree[name])
    # Both: the name tells types of ml_dtypes apart, the other byte orders.
    dtype = [array.dtype.name, array.dtype.str]
    # JSON marks its own end, so that no two trees give the same bytes.
    digest.update(json.dumps([name, dtype, array.shape]).encode())
    digest.update(np.ascontiguousarray(array).reshape(-1).view(np.uint8))
    del array  # The next one may be read only now.
  return digest.hexdigest()
