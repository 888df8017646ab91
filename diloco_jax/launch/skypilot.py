"""Writes a SkyPilot managed job that joins a run as an invited island."""

import base64
import hashlib
from importlib import metadata
import pathlib
import re
import shlex
import zipfile

import yaml  # type: ignore[import-untyped]

from diloco_jax import version
from diloco_jax.config import tasks
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import options
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations
from diloco_jax.launch.cloud import services

SECRET = 'DILOCO_JAX_INVITATION'
WAIT_S = (
  1800  # A replacement that comes after the run's end must not wait forever.
)
_FLAG = '--skypilot'
# The island gets the inviting machine's versions of these.
_PINNED = ('jax', 'flax', 'optax', 'orbax-checkpoint', 'grain')
_EXTRAS = {'gs': 'gcs', 'gcs': 'gcs', 's3': 's3'}  # By the scheme of the data.


def _paths(run: RunConfig) -> list[str]:
  if isinstance(run.data, options.DataOptions):
    return [x.options.path for x in options.sources(run.data)]
  return [run.data.path]


def check(run: RunConfig, path: pathlib.Path, *, shares_data: bool) -> None:
  """Raises UserError unless a bare machine could join this run."""
  if run.task == tasks.CONNECT or user_code.named(
    run, user_code.ISLAND_SETTINGS
  ):
    got = 'a run whose islands need code of your own'
    raise UserError([Problem(_FLAG, got, '', 'write that job yourself')])
  if not shares_data and not all(':' in x for x in _paths(run)):
    got = 'a run whose data a new machine lacks'
    fix = 'add --share_data, or keep the tokens in a bucket'
    raise UserError([Problem(_FLAG, got, '', fix)])
  if path.exists() or not path.absolute().parent.is_dir():
    expected = 'a new file in an existing folder'
    raise UserError([Problem(_FLAG, str(path), expected, '')])


def _write_wheel(path: pathlib.Path) -> None:
  """Packs the files that this process runs, which need not be in a source tree."""
  installed = metadata.distribution('diloco_jax')
  files = {
    x.relative_to(version.SOURCE).as_posix(): x.read_bytes()
    for x in sorted((version.SOURCE / 'diloco_jax').rglob('*'))
    if x.is_file() and '__pycache__' not in x.parts
  }
  described = installed.read_text('METADATA') or installed.read_text('PKG-INFO')
  info = f'diloco_jax-{version.__version__}.dist-info'
  texts = {
    'METADATA': re.sub(
      '(?m)^Version: .*',
      f'Version: {version.__version__}',
      described or '',
      count=1,
    ),
    'WHEEL': 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n',
    'entry_points.txt': installed.read_text('entry_points.txt') or '',
  }
  files |= {f'{info}/{name}': text.encode() for name, text in texts.items()}
  record = [f'{info}/RECORD,,']
  with zipfile.ZipFile(path, 'w', zipfile.ZIP_DEFLATED) as wheel:
    for name, data in files.items():
      wheel.writestr(name, data)
      digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest())
      record.append(f'{name},sha256={digest.decode().rstrip("=")},{len(data)}')
    wheel.writestr(f'{info}/RECORD', '\n'.join(record) + '\n')


def _job(run: RunConfig, island: int, wheel: pathlib.Path) -> dict[str, object]:
  schemes = {locations.split(x)[0] for x in _paths(run)} & _EXTRAS.keys()
  extras = ['cuda', 'hf', *sorted(_EXTRAS[x] for x in schemes)]
  pins = [f'{x}=={metadata.version(x)}' for x in _PINNED]
  install = services.install(f'[{",".join(extras)}]', pins)
  return {
    'name': f'diloco-island-{island}',
    'resources': {'use_spot': True},
    'file_mounts': {f'~/{services.WHEEL}': str(wheel.absolute())},
    'envs': {'JAX_PLATFORMS': 'cuda,cpu'},  # It must not train without a GPU.
    'secrets': {SECRET: None},
    'setup': f'cd && touch {services.LOCK} && {install}',
    # Each restart of the island reads the invitation again.
    'run': (
      f'cd && umask 077 && printenv {SECRET} > island.invite && unset {SECRET} && '
      f'{services.PYTHON} -m diloco_jax island --invite=island.invite --workdir=island'
      f' --wait_s={WAIT_S}'
    ),
  }


def write(
  run: RunConfig, island: int, path: pathlib.Path, invitation: pathlib.Path
) -> str:
  """Writes the job with a wheel beside it, and returns the command that starts it."""
  wheel = path.with_name(services.WHEEL)
  try:
    _write_wheel(wheel)
    text = yaml.safe_dump(_job(run, island, wheel), sort_keys=False, width=1000)
    path.write_text(text, 'utf-8')
  except (OSError, metadata.PackageNotFoundError) as e:
    raise UserError([Problem(f'{_FLAG}={path}', str(e), '', '')]) from e
  launch = [
    'sky',
    'jobs',
    'launch',
    str(path),
    '--secret',
    SECRET,
    '--gpus',
    'H100:1',
  ]
  return (
    f'{SECRET}="$(cat {shlex.quote(str(invitation))})" {shlex.join(launch)}'
  )
