"""Declares a setting as one field of an options dataclass.

The default configuration, its validation, the rules for resuming, `--help` and
docs/configuration.md are derived from these fields. Modules that declare
settings import neither JAX nor NumPy, so that errors are reported and CPU cores
are pinned before these start their threads.
"""

from collections.abc import Collection, Iterator
import dataclasses
import math
from typing import Any, NamedTuple

Value = bool | int | float | str | None

# The scope of a setting.
RUN = 'run'  # Shared by all islands, and fixed for the life of the run.
CHANGEABLE = 'changeable'  # Shared by all islands; may change on resume.
# Like CHANGEABLE, but part of the configuration hash, so that a change restarts
# the islands that are still running.
ADJUSTABLE = 'adjustable'
ISLAND = 'island'  # May differ between islands and change on resume.

REQUIRED: Any = dataclasses.MISSING  # The constructor has no default.
PRESET = 'by preset'


class Range(NamedTuple):
  """The interval that a number must lie in."""

  low: float = 0
  high: float = math.inf
  above_low: bool = False
  below_high: bool = False

  def holds(self, value: float) -> bool:
    """Returns whether the value is finite and inside the interval."""
    return (
      math.isfinite(value)
      and (value > self.low if self.above_low else value >= self.low)
      and (value < self.high if self.below_high else value <= self.high)
    )

  def __str__(self) -> str:
    low = f'a number {">" if self.above_low else ">="} {self.low:g}'
    if self.high == math.inf:
      return low if self.low > -math.inf else 'a finite number'
    return f'{low} and {"<" if self.below_high else "<="} {self.high:.10g}'


NON_NEGATIVE = Range()
POSITIVE = Range(0, above_low=True)
COUNT = Range(1)
OFF_OR_COUNT = Range(-1)
FRACTION = Range(0, 1, below_high=True)
SHARE = Range(0, 1)
POSITIVE_SHARE = Range(0, 1, above_low=True)


def is_path(value: object) -> bool:
  """Returns whether a value has the form `module:attribute`."""
  if not isinstance(value, str):
    return False
  module, _, attribute = value.partition(':')
  return all(x.isidentifier() for x in f'{module}.{attribute}'.split('.'))


class NamesOrImportPath(Collection[str]):
  """Allows the given names, which it iterates over, and any import path."""

  def __init__(self, names: Collection[str]) -> None:
    self._names = names

  def __contains__(self, value: object) -> bool:
    return value in self._names or is_path(value)

  def __iter__(self) -> Iterator[str]:
    return iter(self._names)

  def __len__(self) -> int:
    return len(self._names)


class Setting(NamedTuple):
  """The declaration of a setting; see `setting`."""

  default: Value  # In a ConfigDict, where None is a placeholder.
  help: str
  allowed: Range | Collection[str | int]
  scope: str
  derived: str
  fallback: Value
  kind: type = object  # Filled in from the annotation of the field.
  needs: tuple[str, ...] = ()
  runtimes: str = ''
  everywhere: Value = None
  is_recorded: bool = False

  def acts_on(self, runtime: str) -> bool:
    """Returns whether it has an effect with this value of `launch.runtime`."""
    name = 'processes' if runtime == 'ray' else runtime
    if self.runtimes.startswith('not '):
      return self.runtimes != f'not {name}'
    return self.runtimes == 'all' or name in self.runtimes.split(', ')


def setting[T](
  default: T,
  text: str,
  allowed: Range | Collection[str | int] = NON_NEGATIVE,
  *,
  scope: str = '',
  derived: str = '',
  fallback: Value = None,
  is_recorded: bool = False,
  needs: str = '',
  runtimes: str = '',
  everywhere: Value = None,
) -> T:
  """Returns a dataclass field that declares a setting or a section.

  Args:
    default: The default of the constructor and of the configuration.
    text: The help text, with the unit.
    allowed: The range of a number, or the choices.
    scope: RUN, CHANGEABLE, ADJUSTABLE or ISLAND. The default is the scope of
      the section.
    derived: Says how the value is computed if the user does not set it. The
      configuration then holds a placeholder instead of `default`.
    fallback: Like `derived`, for a constant. A resumed run keeps its recorded
      value of both kinds unless the user has set one.
    is_recorded: Whether only a stored run has another value than the default. A
      user cannot set it, and a resume keeps it.
    needs: What other settings must be for this one to take effect, as in
      `a or b=x, and c!=y`. A bare name must be nonzero or nonempty.
    runtimes: The runtimes on which it has an effect: `all`, `a, b` or `not a`.
      Ray counts as `processes`. The default is those of the section.
    everywhere: A value that the other runtimes also honor, without a warning.
  """
  plain = not derived and fallback is None
  value = default if plain and isinstance(default, Value) else None
  declared = Setting(value, text, allowed, scope, derived, fallback)._replace(
    runtimes=runtimes, everywhere=everywhere, is_recorded=is_recorded
  )
  if needs:
    declared = declared._replace(needs=tuple(needs.split(', and ')))
  return dataclasses.field(default=default, metadata={'setting': declared})
