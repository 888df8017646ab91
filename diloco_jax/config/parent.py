"""Finds the run that `branch_from` names, and the settings that a branch keeps."""

from collections.abc import Mapping
import pathlib
from typing import NamedTuple, cast

from diloco_jax import run_dir
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import hub
from diloco_jax.host.fs import locations
from diloco_jax.options import Setting
from diloco_jax.options import Value

# They define the model, its reference weights and the order of the data.
_KEPT = ('seed', 'init_from', 'data.tokenizer')
_RECORDED = ('checkpoint.base_model', 'checkpoint.frozen_digest')


class Parent(NamedTuple):
  """The parts of `DIR` or `DIR@STEP`."""

  location: str  # An absolute path or a URL.
  step: int | str | None  # None selects the newest saved state.

  @classmethod
  def of(cls, source: str) -> 'Parent':
    name, _, text = source.rpartition('@')
    step = run_dir.parse_step(text)
    if not name or step is None or run_dir.RunDir(source).config.exists():
      name = source
      step = None
    return cls(locations.url_of(name) or hub.pin(name), step)

  def __str__(self) -> str:
    return self.location + ('' if self.step is None else f'@{self.step}')

  def folder(self, *, with_state: bool = False) -> pathlib.Path:
    """Returns its run directory, or a download of that. Raises UserError."""
    from diloco_jax.bucket import reading as bucket_reading

    if not with_state:
      return bucket_reading.local(self.location, bucket_reading.CONFIG)
    return bucket_reading.local(self.location, bucket_reading.BRANCH, self.step)


def is_kept(path: str) -> bool:
  """Returns whether a branch must have its parent's value of a setting."""
  return path in _KEPT or path.startswith('lora.')


def _agrees(path: str, mine: Value, parent: Mapping[str, object]) -> bool:
  theirs = parent[path]
  if mine == theirs:
    return True
  if path in ('init_from', 'lora.adapter'):
    sources = str(theirs), str(parent['lora.adapter'])
    named = locations.url_of(str(mine)) or str(mine)
    return any(hub.refers_to(named, x) for x in sources if x)
  if path == 'data.tokenizer' and mine and theirs:
    from diloco_jax.data.text import tokenizer

    return hub.refers_to(str(mine), str(theirs)) or tokenizer.digest(
      str(mine)
    ) == tokenizer.digest(str(theirs))
  return False


def inherit(
  flat: dict[str, Value],
  flags: frozenset[str],
  declared: Mapping[str, Setting],
  parent: Mapping[str, object],
) -> None:
  """Copies the settings that a branch keeps, in place.

  Raises:
    UserError: The user has set one of them to another value.
  """
  problems = []
  for path in sorted(flat.keys() & parent.keys()):
    if is_kept(path):
      is_set = path in flags or flat[path] != declared[path].default
      if is_set and not _agrees(path, flat[path], parent):
        expected = f'{parent[path]!r}, which a branch keeps from its parent'
        fix = 'remove the setting, or use init_from instead of branch_from'
        problems.append(Problem(path, repr(flat[path]), expected, fix))
      flat[path] = cast(Value, parent[path])
    elif path in _RECORDED:
      flat[path] = cast(Value, parent[path])
  if problems:
    raise UserError(problems)
