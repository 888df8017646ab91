"""Trains `pretrain` for one epoch of real text with the commands of the manual.

The job `islands` trains four islands that share the GPU, and kills two of them and the
syncer on the way. The job `parallel_muon` trains the same epoch with data parallelism.
Both export their model.
"""

import contextlib
import json
import sys

from diloco_jax.data.text.token_cache import prepared
from experiments.benchmarks.gpu import corpus
from experiments.benchmarks.gpu import job
from experiments.benchmarks.gpu import launcher
from experiments.benchmarks.gpu import models

ISLANDS = 'islands'
# The share of the planned steps after which each process is killed.
KILLS = ((0.1, 'island', 1), (0.3, 'syncer', 0), (0.5, 'island', 2))
_REPORTED = (
  'eval_bits_per_byte',
  'tokens_trained',
  'tokens_merged',
  'goodput',
  'effective_h',
  'train_s',
  'wall_s',
)


def _wait_for_step(run: launcher.Run, step: float) -> None:
  run.wait_for(lambda: any(x['step'] >= step for x in run.rows(1)))


def main(size: str, method: str) -> None:
  is_toy = size == models.TOY
  tokens = corpus.tokens(1024 if is_toy else 32_768, is_toy=is_toy)
  settings: dict[str, object] = {'data.path': tokens, 'data.epochs': 1}
  if method != ISLANDS:
    settings['method'] = method
  elif is_toy:  # The run must outlast the restarts.
    settings['launch.step_floor_ms'] = 100
  flags = launcher.flags(f'pretrain:{size}', settings)
  plan = json.loads(
    launcher.command('plan', *flags, '--topology=h200:1', '--json')
  )
  run = launcher.Run(flags, job.folder() / 'run')
  with contextlib.closing(run):
    for share, role, index in KILLS if method == ISLANDS else ():
      _wait_for_step(run, share * plan['steps'])
      run.kill(role, index)
    summary = run.summary()
  print(json.dumps(summary))
  assert summary['status'] == 'ok', summary['status']
  exported = job.folder() / 'exported'
  launcher.command('export', f'--workdir={run.workdir}', f'--out={exported}')
  assert any(exported.glob('*.safetensors'))
  stored = prepared.stored(tokens)
  assert stored is not None
  job.finish(
    eval_loss=f'{summary["eval_loss"]:.5f}',
    **{x: summary[x] for x in _REPORTED},
    # The plan gives each island a GPU, and here they take turns on one.
    planned_s=3600 * plan['totals']['chip_hours'],
    faults=summary['faults'],
    corpus=stored.fingerprint[:12],
  )


if __name__ == '__main__':
  main(*sys.argv[1:])
