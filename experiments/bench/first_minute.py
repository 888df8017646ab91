"""The time that `quickstart` and `tiny` spend outside training.

  git worktree add ../released f1fb748
  python experiments/bench/first_minute.py --baseline=../released

Each run is a new `train` command in an empty directory, timed from its start to
its exit. The time outside training is that minus the summary's `train_s`. The
two checkouts take turns, so that both meet the same machine.
"""

import argparse
import json
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time

ROOT = pathlib.Path(__file__).resolve().parents[2]
RESULTS = ROOT / 'experiments' / 'bench' / 'results' / 'first_minute.json'


def measure(checkout, config):
  """Trains with the package in `checkout`, and returns the run's times."""
  with tempfile.TemporaryDirectory() as folder:
    words = ['train', f'--config={config}', f'--workdir={folder}']
    began = time.monotonic()
    subprocess.run(
      [sys.executable, '-m', 'diloco_jax', *words],
      cwd=checkout,
      check=True,
      capture_output=True,
    )
    total_s = time.monotonic() - began
    summary = json.loads(pathlib.Path(folder, 'summary.json').read_text())
  return {
    'total_s': round(total_s, 1),
    'outside_s': round(total_s - summary['train_s'], 1),
    'goodput': round(summary['goodput'], 3),
    'eval_loss': round(summary['eval_loss'], 3),
  }


def main():
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument('--baseline', type=pathlib.Path, required=True)
  parser.add_argument('--repeats', type=int, default=3)
  parser.add_argument('--out', type=pathlib.Path, default=RESULTS)
  args = parser.parse_args()
  checkouts = {'baseline': args.baseline, 'current': ROOT}
  for checkout in checkouts.values():  # Fills the caches of files and bytecode.
    measure(checkout, 'tiny')
  results = {}
  for config in ('quickstart', 'tiny'):
    runs = results[config] = {name: [] for name in checkouts}
    for _ in range(args.repeats):
      for name, checkout in checkouts.items():
        runs[name].append(measure(checkout, config))
        print(config, name, runs[name][-1], flush=True)
    old, new = (
      statistics.median(x['outside_s'] for x in runs[name]) for name in runs
    )
    print(f'{config}: {new} s outside training, {new / old:.2f} x the baseline')
  args.out.write_text(json.dumps(results, indent=1) + '\n')


if __name__ == '__main__':
  main()
