"""The recorded results: the newest row of each job on each kind of GPU."""

from collections.abc import Iterable, Iterator
import contextlib
from importlib import metadata
import json
import pathlib
import platform
import subprocess

from diloco_jax.telemetry.jsonl import Row
from experiments.benchmarks.gpu import parts
from experiments.benchmarks.gpu import runner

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


def _age(commit: str) -> str:
  command = ['git', 'diff', '--name-only', commit, '--', 'diloco_jax']
  found = subprocess.run(command, capture_output=True, text=True, check=False)
  if found.returncode:
    return f'{commit} (not in this history)'
  changed = len(found.stdout.splitlines())
  return f'{commit} ({changed} files of the package have changed since)'


def coverage() -> Iterator[str]:
  """Yields a line for each part, with the jobs that have no row yet."""
  rows = [x for x in read(RECORDED) if x['status'] == runner.OK]
  for part, jobs in parts.PARTS.items():
    commits = {x['job']: x['commit'] for x in rows if x['part'] == part}
    if not commits:
      yield f'{part}: no rows yet'
      continue
    ages = ', '.join(map(_age, sorted(set(commits.values()))))
    yield f'{part}: measured at {ages}'
    if missing := [x.name for x in jobs if x.name not in commits]:
      yield f'{part}: no rows yet for {" ".join(missing)}'
  yield f'{parts.STUDY}: {len(parts.study(rows))} trials can be run next'
