"""Compares an unchanged branch with its parent, and exits with 1 if it is worse.

python -m experiments.studies.quality.branches --seeds=1,2,3 --out=FILE
"""

import argparse
import json
import pathlib
import statistics
import sys
import tempfile

import jax

from diloco_jax.runs import assembly
from experiments import in_process
from experiments import results
from experiments.studies.quality import run
from experiments.studies.quality import situations
from experiments.studies.quality import texts

TOLERANCE = 0.005
ARMS = {
  'AdamW': {},
  'Muon': situations.MUON,
  'AdamW with outer momentum 0.9': situations.MOMENTUM,
}


def _loss(settings: dict[str, object], workdir: pathlib.Path) -> float:
  resolved = run.resolved(settings)
  task = assembly.make_task(resolved)
  summary = in_process.run_in_virtual_time(task, resolved, workdir).summary
  assert 'spikes' not in summary, summary['spikes']
  return float(summary['eval_loss'])


def main() -> int:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--seeds', type=results.seeds, default=[1, 2, 3])
  parser.add_argument('--steps', type=int, default=800, help='Of each run.')
  parser.add_argument('--out', type=pathlib.Path, help='Receives the rows.')
  args = parser.parse_args()
  branch_step = args.steps // 2
  rows = []
  failures = 0
  with tempfile.TemporaryDirectory() as name:
    folder = pathlib.Path(name)
    jax.config.update('jax_compilation_cache_dir', str(folder / 'compiled'))
    jax.config.update('jax_persistent_cache_min_compile_time_secs', 0)
    kind = texts.TABLE[situations.A]
    shared = {
      'islands': 2,
      'steps': args.steps,
      'data.epochs': 0.0,
      'data.path': texts.write(
        folder, (kind, texts.HELD_OUT, texts.HELD_OUT + 16 * args.steps)
      ),
      'data.eval_path': texts.write(folder, (kind, 0, texts.HELD_OUT)),
      'sync.period': 8,
      'checkpoint.keep_every': branch_step,
    }
    for k, (arm, own) in enumerate(ARMS.items()):
      pairs = []
      for seed in args.seeds:
        settings = shared | own | {'seed': seed}
        parent = folder / f'parent_{k}_{seed}'
        source = {'branch_from': f'{parent}@{branch_step}'}
        pairs.append(
          (
            _loss(settings, parent),
            _loss(settings | source, folder / f'branch_{k}_{seed}'),
          )
        )
        rows.append(
          {
            'arm': arm,
            'seed': seed,
            'parent': pairs[-1][0],
            'branch': pairs[-1][1],
          }
        )
      whole, branched = map(statistics.fmean, zip(*pairs, strict=True))
      change = branched / whole - 1
      failures += abs(change) > TOLERANCE
      print(
        f'| {arm} | {whole:.4f} | {branched:.4f} | {change:+.2%} |', flush=True
      )
  if args.out:
    args.out.write_text(''.join(json.dumps(x) + '\n' for x in rows), 'utf-8')
  return int(failures > 0)


if __name__ == '__main__':
  sys.exit(main())
