"""The configuration of `goodput`: a fleet, a job, a method, links, a search."""

from collections.abc import Iterator, Mapping, Sequence
import dataclasses
import math
from typing import Any

from ml_collections import ConfigDict
from ml_collections.config_dict import placeholder

from diloco_jax.config import builder
from diloco_jax.config import schema
from diloco_jax.config import validation
from diloco_jax.config.schema import Flat
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.options import COUNT
from diloco_jax.options import POSITIVE
from diloco_jax.options import Range
from diloco_jax.planner.fleet import scavenging
from diloco_jax.planner.fleet import search as search_lib
from diloco_jax.planner.fleet import settings
from diloco_jax.planner.fleet.command import Request

HOME = 'diloco_jax/config/fleet.py'


def default_config() -> ConfigDict:
  """Every setting. Units are beside the fields of the classes named here."""
  return ConfigDict(
    {
      'fleet': dataclasses.asdict(settings.Fleet()),
      'job': dataclasses.asdict(settings.Job()),
      'method': {
        'name': settings.DECOUPLED,  # one of settings.METHODS
        # What is left here is as in the method's paper.
        'period': placeholder(int),  # H, inner steps
        'fragments': placeholder(int),  # P, divides H
        'overlap': placeholder(int),  # τ, inner steps
        'quorum': placeholder(int),  # K; 0: all islands
        'codec': placeholder(str),  # one of settings.BITS
      },
      'link': dataclasses.asdict(settings.Link()),
      'extra': dataclasses.asdict(scavenging.Extra()),
      'search': dataclasses.asdict(search_lib.Search()),  # of --optimize
      'horizon_days': 3.0,  # of each run
      'seeds': 3,  # runs, each with another seed
    }
  )


# Every other number must be >= 0.
RANGES: Mapping[str, Range] = {
  'fleet.chips': COUNT,
  'fleet.islands': COUNT,
  'fleet.slice_chips': COUNT,
  'fleet.chip_mtbi_s': POSITIVE,
  'fleet.recovery_k': POSITIVE,
  'fleet.recovery_a': POSITIVE,
  'fleet.speeds': POSITIVE,
  'job.parameters': POSITIVE,
  'job.layers': COUNT,
  'job.step_s': POSITIVE,
  'method.period': COUNT,
  'method.fragments': COUNT,
  'link.merge_gb_s': POSITIVE,
  'extra.from_work': Range(0, 1),
  'extra.stays_h': POSITIVE,
  'search.goodput': Range(0, 1, above_low=True),
  'search.islands': COUNT,
  'search.periods': COUNT,
  'horizon_days': POSITIVE,
  'seeds': COUNT,
}
CHOICES: Mapping[str, Sequence[str]] = {
  'method.name': settings.METHODS,
  'method.codec': tuple(settings.BITS),
  'search.codecs': tuple(settings.BITS),
}


def parse(text: str, kind: type, default: Any) -> Any:
  """A value of the command line. Raises ValueError where it does not fit."""
  if kind is tuple:
    one = type(default[0]) if default else float
    return tuple(one(x) for x in text.split(',') if x)
  if kind is bool:
    if text.lower() not in ('true', 'false'):
      raise ValueError(text)
    return text.lower() == 'true'
  return kind(text)


def template() -> dict[str, tuple[type, Any]]:
  """(type, default) of every setting."""
  config = default_config()
  flat = schema.flatten(config.to_dict())
  types = builder.leaf_types(config)
  return {path: (types[path], value) for path, value in flat.items()}


def _structure(
  config: Any, given: Sequence[tuple[str, str]]
) -> tuple[Flat, list[Problem]]:
  """Every setting with a fitting type; defaults stand in for the others."""
  known = template()
  flat = {path: default for path, (_, default) in known.items()}
  values = schema.flatten(config.to_dict())
  if 'preset' in values:
    fix = f'start from default_config() of {HOME}'
    got = 'a configuration of `train`'
    return flat, [Problem('--config', got, 'one of a fleet', fix)]
  flat, problems = validation.fit_structure(flat | values, known, HOME)
  for path, text in given:
    kind, default = known[path]
    try:
      flat[path] = parse(text, kind, default)
    except ValueError:
      expected = (
        'numbers or names with commas between'
        if kind is tuple
        else kind.__name__
      )
      problems.append(Problem(f'--config.{path}', text, expected, ''))
  return flat, problems


def _value_problems(flat: Flat) -> Iterator[Problem]:
  """Values that no fleet has."""
  for path, value in flat.items():
    for one in value if isinstance(value, tuple) else (value,):
      if path in CHOICES and one is not None and one not in CHOICES[path]:
        expected = f'one of {", ".join(CHOICES[path])}'
        yield Problem(path, str(one) or "''", expected, '')
      elif type(one) in (int, float):
        allowed = RANGES.get(path, Range())
        if not allowed.holds(one):
          yield Problem(path, f'{one:g}', str(allowed), '')


def _relation_problems(request: Request) -> Iterator[Problem]:
  """Values that do not go together."""
  fleet, method, search = request.fleet, request.method, request.search
  if fleet.islands > fleet.chips:
    yield Problem(
      'fleet.islands', f'{fleet.islands}',
      f'at most one for each of the {fleet.chips} chips',
      'lower it or raise fleet.chips',
    )  # fmt: skip
  if method.name == settings.DECOUPLED and method.quorum > fleet.islands:
    yield Problem(
      'method.quorum', f'{method.quorum}',
      f'0 (all) to fleet.islands = {fleet.islands}',
      'lower method.quorum or raise fleet.islands',
    )  # fmt: skip
  if method.period % method.fragments:
    possible = validation.divisors(method.period, method.period)
    yield Problem(
      'method.fragments', f'{method.fragments}',
      f'a divisor of method.period = {method.period}: '
      f'{", ".join(map(str, possible))}',
      '',
    )  # fmt: skip
  if len(fleet.speeds) > fleet.islands:
    yield Problem(
      'fleet.speeds', f'{len(fleet.speeds)} speeds',
      f'at most fleet.islands = {fleet.islands}', '',
    )  # fmt: skip
  for name in ('islands', 'periods', 'overlaps', 'codecs'):
    if not getattr(search, name):
      yield Problem(f'search.{name}', 'nothing', 'one value or more', '')


def _method(section: Mapping[str, Any]) -> settings.Method:
  """What is given, and the rest as in the method's paper."""
  given = {name: x for name, x in section.items() if x is not None}
  method = dataclasses.replace(settings.PAPERS[section['name']], **given)
  if 'fragments' in given:
    return method
  fragments = math.gcd(method.period, method.fragments)
  return dataclasses.replace(method, fragments=fragments)


def _unused(section: Mapping[str, Any]) -> Iterator[Problem]:
  """Settings that the chosen method does not have."""
  method = settings.PAPERS[section['name']]
  names: tuple[str, ...] = ()
  if method.together:
    names = ('period', 'fragments', 'overlap', 'quorum')
  elif method.lock_step and section['quorum']:
    names = ('quorum',)
  for name in names:
    if section[name] is not None:
      expected = f'nothing with method.name = {method.name}'
      fix = 'everyone waits for all'
      yield Problem(f'method.{name}', str(section[name]), expected, fix)


def resolve(config: Any, given: Sequence[tuple[str, str]] = ()) -> Request:
  """The checked configuration.

  Args:
    config: a ConfigDict made from `default_config`.
    given: (dotted path, text) of the command line; the paths are known.

  Raises:
    UserError: every mistake, a line each.
  """
  flat, problems = _structure(config, given)
  problems += _value_problems(flat)
  if problems:
    raise UserError(problems)
  tree = schema.unflatten(flat)
  problems += _unused(tree['method'])
  request = Request(
    settings.Fleet(**tree['fleet']),
    settings.Job(**tree['job']),
    _method(tree['method']),
    settings.Link(**tree['link']),
    scavenging.Extra(**tree['extra']),
    search_lib.Search(**tree['search']),
    tree['horizon_days'],
    tree['seeds'],
  )
  problems += _relation_problems(request)
  if problems:
    raise UserError(problems)
  return request
