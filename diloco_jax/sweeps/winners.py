"""Writes the winners of a search as a file of arms, which `--arms` loads."""

from collections.abc import Iterator, Sequence
import pathlib
import sys

from diloco_jax import methods
from diloco_jax.host.fs import disk
from diloco_jax.sweeps import tuned

FILE = 'best_arms.py'
_OF_A_FILE = '<run_path>'  # The module of the functions in a file of arms.


def bracketed(arm: tuned.Arm) -> bool | None:
  """Returns whether the winner is bracketed, or None if nothing was searched."""
  return arm.is_bracketed if arm.searched else None


def caveat(arm: tuned.Arm) -> str:
  """Returns the mark of an arm whose values may not be its best ones, or ''."""
  if arm.error or bracketed(arm):
    return ''
  return 'not bracketed' if arm.searched else 'not tuned'


def label(arm: tuned.Arm, *marks: str) -> str:
  """Returns an arm's name with these marks and its own."""
  text = ', '.join(filter(None, [*marks, caveat(arm)]))
  return f'{arm.name} ({text})' if text else arm.name


def split(arm: tuned.Arm) -> str:
  """Returns the name of the data on which an arm's winner was selected."""
  return 'tuning_split' if arm.has_validation else 'reported data'


def import_path(function: object) -> str:
  """Returns the text that names a function in a config, or a placeholder."""
  for name, known in methods.METHODS.items():
    if known is function:
      return name
  module = getattr(function, '__module__', '')
  name = getattr(function, '__name__', '')
  scope = getattr(function, '__globals__', {})
  if getattr(sys.modules.get(module), name, None) is function:
    return f'{module}:{name}'
  if module == _OF_A_FILE and scope.get(name) is function:
    return f'{pathlib.Path(scope["__file__"]).stem}:{name}'
  return 'MODULE:FUNCTION'  # It is a closure, a lambda or a partial function.


def _folder(method: object) -> str:
  """Returns the folder of a user's module that is in no package, or ''."""
  module = sys.modules.get(str(method).partition(':')[0])
  scope = getattr(method, '__globals__', vars(module) if module else {})
  if scope.get('__package__') or not scope.get('__file__'):
    return ''
  return str(pathlib.Path(scope['__file__']).resolve().parent)


def _entry(arm: tuned.Arm) -> Iterator[str]:
  if arm.error:
    yield f'# {arm.name!r} has no winner, because its search has failed.'
    return
  yield f'{arm.name!r}: {{' + (f'  # It is {caveat(arm)}.' * bool(caveat(arm)))
  for path, given in {**arm.settings, **arm.best}.items():
    value = import_path(given) if callable(given) else given
    if callable(given) and str(value).startswith(('__main__:', 'MODULE:')):
      yield '  # Another program cannot import this function. Define it at the top'
      yield '  # level of a module, and write its import path here.'
    yield f'  {path!r}: {value!r},'
  yield '},'


def write(arms: Sequence[tuned.Arm], workdir: pathlib.Path) -> None:
  """Writes each arm's fixed settings and chosen values to FILE."""
  scenarios = list(dict.fromkeys(x.scenario for x in arms))
  body = ''
  for scenario in scenarios:
    own = (line for x in arms if x.scenario == scenario for line in _entry(x))
    entries = ''.join(f'      {line}\n' for line in own)
    body += f'    {scenario!r}: {{\n{entries}    }},\n'
  folders = sorted({_folder(x.settings.get('method')) for x in arms} - {''})
  imports = f'\nimport sys\n\nsys.path += {folders!r}\n' if folders else ''
  disk.write_atomic(
    workdir / FILE,
    f'"""The winners of a search, for --arms."""\n{imports}\n\n'
    f'def get_arms(scenario={scenarios[0]!r}):\n  return {{\n{body}  }}[scenario]\n',
  )
