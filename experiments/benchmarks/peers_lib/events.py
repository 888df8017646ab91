"""Follows what the processes of a trial have done."""

import json
import pathlib
import time
from typing import NotRequired, TypedDict

from experiments.benchmarks.peers_lib import spec as spec_lib


class Event(TypedDict):
  """A line of a worker's log; `t` is the machine's monotonic clock.

  A `sync` says that the worker has taken part in a synchronization in which the
  work of `workers` workers was committed; 0 means that it failed.
  """

  kind: str
  t: float
  bytes: NotRequired[int]
  workers: NotRequired[int]
  cpu_s: NotRequired[float]


def times(events: list[Event], kind: str) -> list[float]:
  return [x['t'] for x in events if x['kind'] == kind]


def rejoined_at(events: list[Event], killed_at: float) -> float | None:
  """Returns when a killed worker's replacement first had its work committed."""
  starts = [t for t in times(events, 'ready') if t > killed_at]
  return next(
    (
      x['t']
      for x in events
      if starts and x['t'] > starts[0] and x.get('workers', 0) > 0
    ),
    None,
  )


class _Tail:
  """Reads the complete lines that have been appended to a file."""

  def __init__(self, path: pathlib.Path):
    self._path = path
    self._offset = 0

  def read(self) -> list[bytes]:
    if not self._path.exists():
      return []
    with self._path.open('rb') as file:
      file.seek(self._offset)
      complete, newline, _ = file.read().rpartition(b'\n')
    self._offset += len(complete) + len(newline)
    return complete.splitlines()


class Follower:
  """Collects each worker's events.

  An island does not wait for merges, so its `sync` events come from the
  syncer's event log. They have the time at which they were read there.
  """

  def __init__(self, spec: spec_lib.Spec):
    workers = range(spec.shape.workers)
    self.events: list[list[Event]] = [[] for _ in workers]
    self._logs = [_Tail(spec.path(f'events_{k}.jsonl')) for k in workers]
    self._syncer_log = _Tail(spec.path('run/tape/syncer.jsonl'))
    self._incarnations: dict[int, int] = {}

  def poll(self) -> None:
    for index, log in enumerate(self._logs):
      for event in map(json.loads, log.read()):
        self.events[index].append(event)
        if event['kind'] == 'joined':
          self._incarnations[index] = event['incarnation']
    for line in self._syncer_log.read():
      if b'"kind":"merge"' not in line:
        continue
      inputs = json.loads(line)['inputs']
      for index, incarnation, _, steps, *_ in inputs:
        if steps and incarnation == self._incarnations.get(index):
          self.events[index].append(
            Event(kind='sync', t=time.monotonic(), workers=len(inputs))
          )
