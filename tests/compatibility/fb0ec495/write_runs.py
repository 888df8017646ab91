"""Writes the stored runs with the release on PYTHONPATH. See README.md above."""

import pathlib
import shutil

import numpy as np

from diloco_jax.telemetry.analysis import live_reader
from tests.compatibility.d643459 import write_runs as fourth_release

_WSD = (
  'train', '--config=config.py', '--config.data.path=',
  '--config.data.mixture=3 corpus.txt, 1 sums.txt',
  '--config.inner.schedule=wsd', '--config.inner.decay_fraction=0.9',
  '--config.inner.optimizer=muon', '--config.checkpoint.keep_every=16',
  '--config.launch.runtime=threads', '--config.launch.step_floor_ms=100',
)  # fmt: skip
PARENT = (*_WSD, '--workdir=parent')
BRANCH = (
  *_WSD, '--workdir=branch', '--config.branch_from=parent@16',
  '--config.inner.lr=0.01',
)  # fmt: skip
OUTAGE = (
  'train', '--config=config.py', '--workdir=outage', '--config.islands=4',
  '--config.preset=async_diloco', '--config.sync.fragments=1',
  '--config.sync.period=4', '--config.inner.warmup_steps=48',
  '--config.steps=48',
)  # fmt: skip
TOKEN_IDS = (
  'train', '--config=config.py', '--workdir=token_ids', '--config.data.path=ids',
  '--config.launch.runtime=one_program',
)  # fmt: skip
SWEEP = (
  'sweep', '--config=config.py', '--workdir=sweep', '--seeds=0:1',
  '--grid=outer.lr=0.7',
)  # fmt: skip
_PLAN = """from diloco_jax.chaos import plan, real

def get_plan(islands, seed):
  return real.RunPlan((plan.Fault(10.0, plan.CRASH_ISLAND, 3, how='never'),))
"""


def write_inputs():
  sums = ''.join(f'{k} + {k % 7} = {k + k % 7}\n' for k in range(500))
  pathlib.Path('sums.txt').write_text(sums)
  pathlib.Path('lost_island.py').write_text(_PLAN)
  folder = pathlib.Path('ids')
  folder.mkdir()
  ids = np.frombuffer(sums.encode(), np.uint8).astype('<u2')
  ids[:5000].tofile(folder / 'train.bin')
  ids[5000:].tofile(folder / 'val.bin')
  (folder / 'input.txt').write_text(sums)


def write_summary_cache():
  view = live_reader.RunView('parent')
  view.catch_up()
  view.save()


def main():
  write_inputs()
  faults = '--config.launch.runtime=virtual', '--config.chaos=lost_island.py'
  for words in PARENT, BRANCH, (*OUTAGE, *faults), TOKEN_IDS, SWEEP:
    fourth_release.command(*words)
  fourth_release.write_sites()
  write_summary_cache()
  for path in [*pathlib.Path().glob('*/cache')]:
    shutil.rmtree(path)
  for path in pathlib.Path().glob('**/*.html'):
    path.unlink()


if __name__ == '__main__':
  main()
