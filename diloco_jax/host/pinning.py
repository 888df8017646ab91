"""Pins a process to one core, and lets its children have the run's cores again."""

import os

_VARIABLE = 'DILOCO_JAX_RUN_CORES'


def pin(core: int) -> None:
  if hasattr(os, 'sched_setaffinity'):
    os.environ[_VARIABLE] = ' '.join(map(str, os.sched_getaffinity(0)))
    os.sched_setaffinity(0, {core})


def unpin() -> None:
  """Undoes a `pin` of this process or of its parent."""
  if cores := os.environ.get(_VARIABLE):
    os.sched_setaffinity(0, map(int, cores.split()))
