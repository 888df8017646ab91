"""The recorded results: the newest row of each job on each kind of GPU."""

from collections.abc import Iterable
import contextlib
from importlib import metadata
import json
import pathlib
import platform
import subprocess

from diloco_jax.telemetry.jsonl import Row

RECORDED = pathlib.Path(__file__).with_name('results.jsonl')
_LIBRARIES = (
  'jax',
  'flax',
  'optax',
  'nvidia-cudnn-cu13',
  'torch',
  'transformers',
)


def machine(is_toy: bool) -> Row:
  """Returns the GPU and the versions. Raises OSError without a driver."""
  versions = {'python': platform.python_version()}
  for name in _LIBRARIES:
    with contextlib.suppress(metadata.PackageNotFoundError):
      versions[name] = metadata.version(name)
  if is_toy:
    return {'gpu': None, 'versions': versions}
  query = '--query-gpu=name,driver_version', '--format=csv,noheader'
  listed = subprocess.getoutput(' '.join(['nvidia-smi', '--id=0', *query]))
  gpu, _, versions['driver'] = listed.partition(', ')
  if not gpu.startswith(('NVIDIA', 'Tesla')):
    raise OSError(listed)
  return {'gpu': gpu, 'versions': versions}


def read(path: pathlib.Path) -> list[Row]:
  return [json.loads(x) for x in path.read_text('utf-8').splitlines()]


def record(new: Iterable[Row]) -> None:
  """Keeps these rows in place of older ones, also those of failed jobs."""
  rows = [*read(RECORDED), *(x for x in new if x['gpu'])]
  newest = {(x['gpu'], x['part'], x['job']): x for x in rows}
  lines = (json.dumps(newest[key]) + '\n' for key in sorted(newest))
  RECORDED.write_text(''.join(lines), 'utf-8')
