"""The time that `quickstart` and `tiny` spend outside training.

  python experiments/benchmarks/first_minute.py

Each run is a new `train` command in an empty directory, timed from its start to
its exit. The time outside training is that minus the summary's `train_s`.
"""

import argparse
import json
import pathlib
import subprocess
import sys
import tempfile
import time

RESULTS = pathlib.Path(__file__).parent / 'results' / 'first_minute.json'


def measure(config: str) -> dict[str, float]:
  """Trains once, and returns the run's times."""
  with tempfile.TemporaryDirectory() as folder:
    words = ['train', f'--config={config}', f'--workdir={folder}']
    began = time.monotonic()
    subprocess.run(
      [sys.executable, '-m', 'diloco_jax', *words],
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


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument('--repeats', type=int, default=1)
  parser.add_argument('--out', type=pathlib.Path, default=RESULTS)
  args = parser.parse_args()
  measure('tiny')  # Fills the caches of files and bytecode.
  results = {
    config: [measure(config) for _ in range(args.repeats)]
    for config in ('quickstart', 'tiny')
  }
  print(results)
  args.out.write_text(json.dumps(results, indent=1) + '\n')


if __name__ == '__main__':
  main()
