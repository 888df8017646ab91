"""The folders in which the package keeps a user's files outside of any run."""

import contextlib
import os
import pathlib
import stat


def _private(variable: str, default: str) -> pathlib.Path:
  root = os.path.expanduser(os.environ.get(variable) or default)
  folder = pathlib.Path(root, 'diloco_jax').absolute()
  with contextlib.suppress(OSError):  # Whoever writes there reports it.
    folder.mkdir(0o700, parents=True, exist_ok=True)
    # An earlier version has left it readable. Any other mode is the user's choice.
    if stat.S_IMODE(folder.lstat().st_mode) in (0o755, 0o775):
      folder.chmod(0o700)
  return folder


def cache() -> pathlib.Path:
  """Returns the private folder for tokens, compiled programs and staged runs."""
  return _private('XDG_CACHE_HOME', '~/.cache')


def state() -> pathlib.Path:
  """Returns the private folder for the record of trusted code."""
  return _private('XDG_STATE_HOME', '~/.local/state')
