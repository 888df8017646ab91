"""Decides which values of an arm are tuned, and maps the search's points to them."""

from collections.abc import Mapping
import math
from typing import NamedTuple

import jax

from diloco_jax.config import method as method_lib
from diloco_jax.config import presets
from diloco_jax.config import reporting
from diloco_jax.config import schema
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.methods.scales import Log
from diloco_jax.methods.scales import Momentum
from diloco_jax.methods.scales import Scale
from diloco_jax.sweeps import design
from diloco_jax.sweeps import search

_ARGS = f'{method_lib.ARGS}.'


def _rounded(value: float) -> float:
  return float(f'{value:.4g}')


class Axis(NamedTuple):
  """One tuned value, whose `start` is at position 0."""

  path: str
  scale: Scale
  start: float

  @property
  def unit(self) -> int:
    return search.OCTAVE if isinstance(self.start, int) else 1

  def at(self, position: int) -> float:
    """Returns the value at a position, or the limit if that lies beyond it."""
    factor: float = 2 ** (position / search.OCTAVE)
    if not position:
      return self.start
    if isinstance(self.scale, Momentum):
      return max(0.0, round(1 - _rounded((1 - self.start) / factor), 12))
    value = min(self.start * factor, self.scale.high)
    return max(1, round(value)) if self.unit > 1 else _rounded(value)

  def has(self, position: int) -> bool:
    """Returns false beyond a limit, where a nearer position has the same value."""
    nearer = position - int(math.copysign(self.unit, position))
    return not position or self.at(position) != self.at(nearer)


class Space(NamedTuple):
  """The searched values of an arm, and those that follow one of them."""

  axes: tuple[Axis, ...]
  followers: Mapping[Axis, int]  # Each has the index of its leader.

  def values(self, point: search.Point) -> dict[str, float]:
    found = {x.path: x.at(k) for x, k in zip(self.axes, point, strict=True)}
    return found | {x.path: x.at(point[k]) for x, k in self.followers.items()}

  def has(self, point: search.Point) -> bool:
    return all(x.has(k) for x, k in zip(self.axes, point, strict=True))

  def __str__(self) -> str:
    parts = [
      f'{x.path} from {x.start:g}' + ' (whole numbers)' * (x.unit > 1)
      for x in self.axes
    ]
    parts += [
      f'{x.path} in proportion to {self.axes[k].path}'
      for x, k in self.followers.items()
    ]
    return ', '.join(parts)


def fixed(settings: design.Settings) -> dict[str, object]:
  """Returns the settings of an arm that are plain values."""
  return {k: x for k, x in settings.items() if not isinstance(x, Scale)}


def _of_method(run: RunConfig) -> dict[str, Scale]:
  made = []
  # Tracing needs no device.
  jax.eval_shape(lambda: made.append(method_lib.made(run)))
  declared = made[0].tuned
  if declared is not None and not (
    isinstance(declared, Mapping)
    and all(isinstance(x, Scale) for x in declared.values())
  ):
    expected = 'a Log or a Momentum for each name'
    raise UserError([Problem('Method.tuned', repr(declared), expected, '')])
  # A function that wraps another method also gets that one's declaration.
  if unknown := sorted((declared or {}).keys() - run.method_args.keys()):
    reporting.warn(
      f'a method declares {", ".join(unknown)} as tuned, which its function does'
      ' not take, so its arguments lr, lr_scale and *_lr are tuned instead'
    )
  if declared is None or unknown:
    rates = [
      name
      for name, x in run.method_args.items()
      if name in ('lr', 'lr_scale') or name.endswith('_lr')
      if type(x) in (int, float) and x > 0
    ]
    # The search expects the inner learning rate first, and the outer one next.
    rates.sort(key=lambda x: (x.endswith('_lr'), x != 'outer_lr', x))
    declared = {x: Log(float(run.method_args[x])) for x in rates}
  found = {}
  for name, scale in declared.items():
    found[_ARGS + name] = scale
    if isinstance(scale, Log) and scale.follows:
      found[_ARGS + name] = scale._replace(follows=_ARGS + scale.follows)
  return found


def _of_config(run: RunConfig) -> dict[str, Scale]:
  found: dict[str, Scale] = {'inner.lr': Log()}
  if run.inner.optimizer == 'muon':
    found = {'inner.muon_lr': Log(), 'inner.lr': Log(follows='inner.muon_lr')}
  if run.preset != presets.DATA_PARALLEL:
    found['outer.lr'] = Log()
  return found


def _leader(scale: Scale) -> str:
  return scale.follows if isinstance(scale, Log) else ''


def _is_integer(path: str, run: RunConfig) -> bool:
  """Returns whether a value is declared as an integer. A default declares nothing."""
  if path.startswith(_ARGS):
    return method_lib.takes_integer(run.method, path.removeprefix(_ARGS))
  is_users = path.startswith('task_args.')
  return not is_users and type(schema.to_flat(run).get(path)) is int


def _axis(arm: str, path: str, scale: Scale, run: RunConfig) -> Axis:
  arguments = {_ARGS + k: x for k, x in run.method_args.items()}
  now = (schema.to_flat(run) | arguments).get(path)
  start = given = now if scale.start is None else scale.start
  where = f'{path} in the arm {arm}'
  if isinstance(start, bool) or not isinstance(start, int | float):
    start = math.nan
  if isinstance(scale, Momentum):
    expected = 'a start from 0 to below 1'
    is_valid = 0 <= start < 1
  else:
    expected = 'a positive start, at most `high`'
    is_valid = 0 < start <= scale.high and start < math.inf
  if not is_valid:
    fix = f'check its name, or pass {type(scale).__name__}(start=...)'
    raise UserError([Problem(where, repr(given), expected, fix)])
  is_whole = isinstance(scale, Log) and (scale.whole or _is_integer(path, run))
  if is_whole and start != int(start):
    raise UserError([Problem(where, repr(start), 'a whole number', '')])
  return Axis(path, scale, int(start) if is_whole else float(start))


def of(arm: str, settings: design.Settings, run: RunConfig) -> Space:
  """Returns an arm's space.

  Args:
    arm: Its name, for errors.
    settings: Its settings. A scale adds a value, and anything else fixes one.
    run: Its configuration with the fixed settings.

  Raises:
    UserError: A tuned value has no usable start.
  """
  defaults = _of_method(run) if run.method else _of_config(run)
  own = {k: x for k, x in settings.items() if isinstance(x, Scale)}
  scales = {k: x for k, x in defaults.items() if k in own or k not in settings}
  every = [_axis(arm, k, x, run) for k, x in (scales | own).items()]
  paths = [x.path for x in every if not _leader(x.scale)]
  for axis in every:
    known = paths if axis.path in own else defaults
    if _leader(axis.scale) not in ('', *known):
      where, got = f'{axis.path} in the arm {arm}', repr(axis.scale)
      raise UserError([Problem(where, got, f'to follow one of {paths}', '')])
  # A value whose leader the arm has fixed stays as it is.
  followers = {
    x: paths.index(_leader(x.scale)) for x in every if _leader(x.scale) in paths
  }
  return Space(tuple(x for x in every if x.path in paths), followers)
