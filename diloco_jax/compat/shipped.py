"""The functions with which version 0.2.0 resumed runs of shipped configs."""

from collections.abc import Container
import json
import pathlib
import sys

from ml_collections import ConfigDict

from diloco_jax.config import builtin
from diloco_jax.config import files
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config import shipped
from diloco_jax.errors import UserError


def shipped_name() -> str:
  """Returns the name of the config loaded last if it is shipped, or else ''."""
  function = getattr(sys.modules.get(files.MODULE), 'get_config', None)
  function = getattr(function, '__wrapped__', function)
  code = getattr(function, '__code__', None)
  file = pathlib.Path(code.co_filename if code else '')
  return file.stem if file in builtin.FILES.values() else ''


def restore(
  config: ConfigDict, name: str, flags: Container[str], workdir: pathlib.Path
) -> str:
  """Gives `config` the earlier values with which the run in `workdir` began.

  Args:
    config: The config, which is modified.
    name: Its name if it is shipped with the package.
    flags: The settings of the command line, which take precedence.
    workdir: The run directory.

  Returns:
    A message about what was restored, or an empty string.
  """
  try:
    run = serialization.load(workdir)
  except (UserError, OSError):
    return ''
  changes = [
    x for x in shipped.kept(shipped.revised(config), run) if x.path not in flags
  ]
  config.update_from_flattened_dict({x.path: x.earlier for x in changes})
  stored = schema.to_flat(run)
  text = ', '.join(f'{x.path}={json.dumps(stored[x.path])}' for x in changes)
  return (
    text and f'{name} has changed since this run began; the run keeps {text}'
  )


NAMES: dict[str, dict[str, object]] = {
  'config.files': {'shipped_name': shipped_name},
  'config.shipped': {'restore': restore},
}
