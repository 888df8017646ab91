"""Kills this process before or after a chosen action of its machine.

A point is written `before:Merge:3`: before the third Merge of this process;
`before:StepPlan.save:1`: before the first StepPlan whose `save` is set. Each
point strikes once in a run: a file tells that it has.
"""

import contextlib
import os
import pathlib
import signal
from typing import NamedTuple

from diloco_jax.host.loop import AFTER
from diloco_jax.host.loop import BEFORE
from diloco_jax.host.loop import Loop
from diloco_jax.protocol import actions as a


class Point(NamedTuple):
  """One moment in the life of a process."""

  when: str  # before, after
  action: str  # the name of its class, and maybe of a field that is set
  count: int  # which one of them, from 1

  def __str__(self) -> str:
    return f'{self.when}:{self.action}:{self.count}'

  def fits(self, when: str, action: a.Action) -> bool:
    """Whether this is one of those that are counted."""
    name, _, field = self.action.partition('.')
    return (
      when == self.when
      and type(action).__name__ == name
      and (not field or bool(getattr(action, field)))
    )


def parse(text: str) -> Point:
  """The point that is written so. Raises ValueError."""
  when, action, count = text.split(':')
  if when not in (BEFORE, AFTER):
    raise ValueError(f'{when!r}, expected {BEFORE} or {AFTER}')
  return Point(when, action, int(count))


def arm(points: list[Point], marks: pathlib.Path) -> None:
  """Die at the first of these points that has not struck yet.

  Args:
    points: of this process's place, one after the other.
    marks: a folder for the files that tell what has struck.
  """
  left = [x for x in points if not (marks / f'struck.{x}').exists()]
  if not left:
    return
  point = left[0]
  seen = 0

  def around(when: str, action: a.Action) -> None:
    nonlocal seen
    if not point.fits(when, action):
      return
    seen += 1
    if seen == point.count:
      with contextlib.suppress(FileExistsError):  # it struck somebody else
        (marks / f'struck.{point}').touch(exist_ok=False)
        os.kill(os.getpid(), signal.SIGKILL)

  Loop.around = around
