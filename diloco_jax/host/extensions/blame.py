"""Reports an exception in the user's code with its file and line."""

from collections.abc import Iterator
import contextlib
import pathlib
import site
import sysconfig
import traceback

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

_MESSAGE_CHARACTERS = 300


def is_library(file: str | pathlib.Path) -> bool:
  """Returns whether a file belongs to Python or an installed package."""
  roots = [
    str(pathlib.Path(__file__).parents[2]),
    sysconfig.get_path('stdlib'),
    site.getusersitepackages(),
    *site.getsitepackages(),
  ]
  path = pathlib.Path(file).resolve()
  return any(path.is_relative_to(pathlib.Path(x).resolve()) for x in roots)


def origin(error: BaseException) -> tuple[str, int] | None:
  """Returns the innermost file and line of the user's code in a traceback."""
  places = [
    (frame.filename, frame.lineno or 0)
    for frame in traceback.extract_tb(error.__traceback__)
  ]
  if isinstance(error, SyntaxError) and error.filename:
    places.append((error.filename, error.lineno or 0))
  own = [x for x in places if not (x[0].startswith('<') or is_library(x[0]))]
  return own[-1] if own else None


def describe_error(error: BaseException) -> str:
  """Returns the type, origin and message of an exception in one line."""
  place = origin(error)
  where = f' at line {place[1]} of {place[0]}' if place else ''
  message = error.msg if isinstance(error, SyntaxError) else str(error)
  if len(message) > _MESSAGE_CHARACTERS:
    message = message[:_MESSAGE_CHARACTERS].rsplit(' ', 1)[0] + ' ...'
  return f'{type(error).__name__}{where}: {message}'


@contextlib.contextmanager
def blamed(setting: str, value: str) -> Iterator[None]:
  """Turns an exception of the code that a setting names into a UserError."""
  try:
    yield
  except UserError:
    raise
  except (Exception, SystemExit) as e:  # The user's code may raise anything.
    problem = Problem(f'{setting}={value}', describe_error(e), '', '')
    raise UserError([problem]) from e
