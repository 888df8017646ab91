"""Writes the stored runs with the release on PYTHONPATH. See README.md above."""

import pathlib
import shutil
import subprocess
import sys

from tests.compatibility.d643459 import write_runs as fourth_release

MIXTURE = (
  '--config.data.path=',
  '--config.data.mixture=3 corpus.txt, 1 sums.txt',
)
PACKED = (
  'train', '--config=config.py', '--workdir=packed', *MIXTURE,
  '--config.sync.upload=int4', '--config.sync.download=int4',
  '--config.metrics.tape_payloads', '--config.launch.runtime=threads',
  '--config.launch.step_floor_ms=100',
)  # fmt: skip
PROGRAM = (
  'train', '--config=config.py', '--workdir=program', *MIXTURE,
  '--config.launch.runtime=one_program',
)  # fmt: skip
SWEEP = (
  'sweep', '--config=config.py', '--workdir=sweep', '--seeds=0:1',
  '--grid=sync.token_budget=-1,500', '--config.data.epochs=0.5',
)  # fmt: skip
ARITHMETIC = 'from tests.compatibility.c79ef4d import write_runs as x; print(x.arithmetic())'


def main():
  digest = subprocess.check_output([sys.executable, '-c', ARITHMETIC])
  pathlib.Path('arithmetic.txt').write_bytes(digest)
  sums = (f'{k} + {k % 7} = {k + k % 7}\n' for k in range(500))
  pathlib.Path('sums.txt').write_text(''.join(sums))
  for words in SWEEP, PACKED, PROGRAM:
    fourth_release.command(*words)
  fourth_release.write_sites()
  for path in [*pathlib.Path().glob('*/cache')]:
    shutil.rmtree(path)
  for path in pathlib.Path().glob('**/*.html'):
    path.unlink()


if __name__ == '__main__':
  main()
