"""Reads event logs that were written under other rules.

Reports and resumes only add up the decisions in a log, which every release writes
alike. Only a replay decides them again, so it needs the rules that wrote them.
"""

from collections.abc import Mapping, Sequence

# The last release that replays each earlier version of the protocol.
_RELEASES = {3: '0.10.0', 4: '0.11.0', 5: '0.12.0'}
_UNRECORDED = 3  # The version in a log that does not name one.
_RETIRED = ('revision', 'preemptible', 'elastic', 'adaptive_timeouts')


def protocol_version(line: Mapping[str, object]) -> object:
  """Returns the version of the protocol, given the first line of a process."""
  return line.get('protocol_version', _UNRECORDED)


def release_for(version: object) -> str:
  """Names the release that replays another version of the protocol than today's."""
  known = (x for number, x in _RELEASES.items() if number == version)
  return next((f'diloco_jax {x}' for x in known), 'a later diloco_jax')


def had_own_optimizer(rows: Sequence[Mapping[str, object]]) -> bool:
  """Before version 0.9, only the missing learning rate of islands' rows tells of one."""
  return bool(rows) and not any('learning_rate' in x for x in rows)


def settings(logged: Mapping[str, object]) -> dict[str, object]:
  """Returns the protocol's settings from a log or a scenario with today's fields."""
  return {name: x for name, x in logged.items() if name not in _RETIRED}
