"""Settings of what is measured, shown, logged and profiled."""

from typing import Any

from ml_collections.config_dict import placeholder

from diloco_jax.errors import Problem

TEXT, JSON = 'text', 'json'
LOG_FORMATS = (TEXT, JSON)


def section() -> dict[str, Any]:
  """The section `metrics` with its defaults."""
  return {
    'reference': placeholder(float),  # eval loss to compare with, nats/token
    # Shortest time between evaluations in seconds; default 10; 0: only at the end.
    'eval_every_s': placeholder(float),
    # The interval grows until evaluation takes at most this share of the time;
    # default 0.05, or 0 (a fixed interval) if eval_every_s is set.
    'eval_time_share': placeholder(float),
    # Most held-out tokens in the final evaluation; default 2**20; 0: all.
    'final_eval_tokens': placeholder(int),
    'eval_tokens': 65_536,  # held-out tokens of an evaluation during training
    'tensorboard': True,  # write event files
    'tape_payloads': False,  # keep every merge's arrays: small runs only
    'status_port': 0,  # of the status page; 0: any free one, -1: no page
    # It listens here; one that others can reach asks for the run's token.
    'status_address': '127.0.0.1',
    'log_format': TEXT,  # text, json: an object a line
    'profile_steps': '',  # A:B, inner steps A to B-1 are profiled; '': none
    'profile_island': 0,  # the one whose steps they are
  }


def steps_of(text: str) -> range | None:
  """The inner steps that `profile_steps` names; None where it names none."""
  first, _, end = text.partition(':')
  if not (first.isdecimal() and end.isdecimal() and int(first) < int(end)):
    return None
  return range(int(first), int(end))


def check(flat: dict[str, Any]) -> list[Problem]:
  """Mistakes that ranges do not find."""
  problems = []
  log_format, steps = flat['metrics.log_format'], flat['metrics.profile_steps']
  if log_format not in LOG_FORMATS:
    expected = f'one of {", ".join(LOG_FORMATS)}'
    problems.append(
      Problem('metrics.log_format', log_format or "''", expected, '')
    )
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
