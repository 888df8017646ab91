"""The configs that are installed with the package, for `--config=NAME`.

Each module defines `get_config()`. Its docstring gives the command, the
expected time, the hardware and the result.
"""

import difflib
import pathlib

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.migrations.settings import RENAMED_CONFIGS

FILES = {
  path.stem: path
  for path in sorted(pathlib.Path(__file__).parent.glob('[!_]*.py'))
}


def find(name: str) -> pathlib.Path:
  """Returns the file `name` if it exists, or else that built-in config.

  Raises:
    UserError: There is neither. The message lists the built-in configs.
  """
  path = pathlib.Path(name)
  if path.exists() and not path.is_dir():
    return path
  if name in FILES:
    return FILES[name]
  if path.stem in RENAMED_CONFIGS:
    fix = (
      f'--config={RENAMED_CONFIGS[path.stem]} has the settings that had this name,'
      f" and --config.method={path.stem} selects the paper's method"
    )
    raise UserError([Problem(f'--config={name}', 'no such config', '', fix)])
  close = difflib.get_close_matches(path.stem, FILES, n=1)
  problem = Problem(
    f'--config={name}',
    'a folder' if path.is_dir() else 'no such file or built-in config',
    f'a Python file or one of {", ".join(FILES)}',
    f'did you mean {close[0]}?' if close else '',
  )
  raise UserError([problem])
