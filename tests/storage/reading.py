"""Reads whole checkpoints, which verifies every array."""

import types


def whole(stored):
  arrays = {
    group: {name: x.read() for name, x in stored.open(group).items()}
    for group in stored.groups
  }
  return types.SimpleNamespace(
    number=stored.number, arrays=arrays, document=stored.document
  )


def newest(checkpoints):
  """Returns the newest checkpoint that is intact, or None."""
  return next(checkpoints.usable(whole), None)
