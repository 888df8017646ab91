"""Settings of what is measured, shown, logged and profiled."""

from typing import Any

from diloco_jax.errors import Problem

TEXT, JSON = 'text', 'json'
LOG_FORMATS = (TEXT, JSON)


def steps_of(text: str) -> range | None:
  """The inner steps that `profile_steps` names; None where it names none."""
  first, _, end = text.partition(':')
  if not (first.isdecimal() and end.isdecimal() and int(first) < int(end)):
    return None
  return range(int(first), int(end))


def check(flat: dict[str, Any]) -> list[Problem]:
  """Mistakes that ranges do not find."""
  problems = []
  steps = flat['metrics.profile_steps']
  if steps and steps_of(steps) is None:
    expected = 'A:B with A < B, for inner steps A to B-1'
    fix = 'for example metrics.profile_steps=100:110'
    problems.append(Problem('metrics.profile_steps', steps, expected, fix))
  elif steps and flat['metrics.profile_island'] >= flat['islands']:
    problems.append(
      Problem(
        'metrics.profile_island',
        str(flat['metrics.profile_island']),
        f'less than islands = {flat["islands"]}',
        'islands are counted from 0',
      )
    )
  return problems
