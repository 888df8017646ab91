"""Writes the stored runs with the release on PYTHONPATH. See README.md above."""

import pathlib
import shutil
import subprocess
import sys

import diloco_jax
from tests.compatibility.d643459 import write_runs as fourth_release

SHARDED = (
  'train', '--config=config.py', '--workdir=sharded', '--config.sync.shards=2',
  '--config.launch.step_floor_ms=100',
)  # fmt: skip
SCRIPT = (
  sys.executable,
  pathlib.Path(diloco_jax.__file__).parents[1] / 'experiments/one_program.py',
  '--config=schedule_free.py', '--workdir=script', '--save_every=7',
)  # fmt: skip


def main():
  sums = (f'{k} + {k % 7} = {k + k % 7}\n' for k in range(500))
  pathlib.Path('sums.txt').write_text(''.join(sums))
  pathlib.Path('script.txt').write_bytes(subprocess.check_output(SCRIPT))
  fourth_release.write_sites()
  fourth_release.command(*SHARDED)
  for path in [*pathlib.Path().glob('*/cache')]:
    shutil.rmtree(path)
  for path in pathlib.Path().glob('**/*.html'):
    path.unlink()


if __name__ == '__main__':
  main()
