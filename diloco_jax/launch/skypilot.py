"""Writes a SkyPilot managed job that joins a run as an invited island."""

import base64
import hashlib
from importlib import metadata
import pathlib
import re
import shlex
import shutil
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
from diloco_jax.host.fs.hub import is_hub
from diloco_jax.launch.cloud import services
from diloco_jax.runtimes.processes import restarting
from diloco_jax.telemetry import process_table

SECRET = 'DILOCO_JAX_INVITATION'
# A replacement that comes after the run's end must not wait forever.
WAIT_S = 1800
RESTARTS_MAX = (
  5  # After failures other than preemptions, in a job's whole life.
)
# A copy of the repository's file, which an installed package would lack.
CONSTRAINTS = pathlib.Path(__file__).with_name('constraints.txt')
_FLAG = '--skypilot'
# The extra that reads a location, by the text before its first colon.
_EXTRAS = {'gs': 'gcs', 'gcs': 'gcs', 's3': 's3', 'tfds': 'tfds'}


def _paths(run: RunConfig) -> list[str]:
  if isinstance(run.data, options.DataOptions):
    sources = [x.options for x in options.sources(run.data)]
    held_out = [x.eval_path for x in sources if x.eval_path]
    return [x.path for x in sources] + held_out
  return [run.data.path]


def _base_model(run: RunConfig) -> str:
  """Returns where an island reads frozen weights, which no syncer sends, or ''."""
  return run.init_from if run.checkpoint.frozen_digest else ''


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
  base = _base_model(run)
  if base and not (is_hub(base) or locations.is_url(base)):
    got = f'a run whose frozen weights are in {base}, which a new machine lacks'
    fix = (
      'start the run from hf:NAME or from a bucket, or write that job yourself'
    )
    raise UserError([Problem(_FLAG, got, '', fix)])
  if run.launch.transport.mutual_tls:
    got = 'a run with mutual TLS, whose certificates a new machine lacks'
    raise UserError([Problem(_FLAG, got, '', 'write that job yourself')])
  if run.mesh.processes > 1:
    got = 'a run whose islands have several hosts'
    raise UserError([Problem(_FLAG, got, '', 'write that job yourself')])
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


def _job(
  run: RunConfig, island: int, wheel: pathlib.Path, pins: pathlib.Path
) -> dict[str, object]:
  prefixes = {x.partition(':')[0] for x in (*_paths(run), _base_model(run))}
  readers = {_EXTRAS[x] for x in prefixes & _EXTRAS.keys()}
  extras = ['cuda', 'hf', *sorted(readers)]
  install = services.install(f'[{",".join(extras)}]', ())
  return {
    'name': f'diloco-island-{island}',
    'resources': {
      'use_spot': True,
      # SkyPilot recovers from a lost machine without limit, and from these codes.
      # It never recovers from 0.
      'job_recovery': {
        'max_restarts_on_errors': RESTARTS_MAX,
        'recover_on_exit_codes': [process_table.EXIT_PREEMPTED],
      },
    },
    'file_mounts': {
      f'~/{services.WHEEL}': str(wheel.absolute()),
      f'~/{services.LOCK}': str(pins.absolute()),
    },
    'envs': {'JAX_PLATFORMS': 'cuda,cpu'},  # It must not train without a GPU.
    'secrets': {SECRET: None},
    'setup': f'cd && {install}',
    'run': (
      f'cd && umask 077 && printenv {SECRET} > island.invite && unset {SECRET} && '
      f'{restarting.MANAGED_JOB}=1 {services.PYTHON} -m diloco_jax island'
      f' --invite=island.invite --workdir=island --wait_s={WAIT_S}'
    ),
  }


def write(
  run: RunConfig, island: int, path: pathlib.Path, invitation: pathlib.Path
) -> str:
  """Writes the job, a wheel and the pins, and returns the command that starts it."""
  wheel = path.with_name(services.WHEEL)
  pins = path.with_name(f'diloco_jax-{version.__version__}-constraints.txt')
  try:
    _write_wheel(wheel)
    shutil.copyfile(CONSTRAINTS, pins)
    job = _job(run, island, wheel, pins)
    path.write_text(yaml.safe_dump(job, sort_keys=False, width=1000), 'utf-8')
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
