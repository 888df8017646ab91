"""Checks the settings of a text corpus against each other."""

from diloco_jax.data import options
from diloco_jax.data.options import DataOptions
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.migrations import readers


def check(data: object) -> None:
  """Raises UserError if the `data` section of a text task is inconsistent."""
  if not isinstance(data, DataOptions):
    return
  problems = []
  if data.mixture and data.path:
    got = f'a mixture, and also data.path={data.path}'
    fix = "list that path in the mixture, or set data.path=''"
    problems.append(Problem('data.mixture', got, 'one of the two', fix))
  if not data.reading.uses_token_cache:
    problems += [
      Problem(
        f'data.{name}',
        str(getattr(data, name)),
        f'its default in {readers.FIRST_RUNS}',
        'start a new run, with init_from set to this one to keep its model',
      )
      for name in ('mixture', *options.SOURCE_SETTINGS)
      if getattr(data, name)
    ]
  try:
    options.sources(data)
  except UserError as e:
    problems += e.problems
  if problems:
    raise UserError(problems)
