"""Measures this project beside torchft's DiLoCo and PyTorch DDP with torchrun.

  python experiments/benchmarks/peers.py --out=experiments/benchmarks/results/peers.jsonl

`peers.md` describes the method. The command needs Linux and two idle cores.
"""

import argparse
import dataclasses
import os
import pathlib
import subprocess
import sys
import tempfile

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

from experiments import results
from experiments.benchmarks.peers_lib import environment
from experiments.benchmarks.peers_lib import harness
from experiments.benchmarks.peers_lib import isolation
from experiments.benchmarks.peers_lib import report
from experiments.benchmarks.peers_lib import spec as spec_lib
from experiments.benchmarks.peers_lib import systems

COMPRESSED = 'compressed'  # The default timeouts with the system's codec.


def parse() -> argparse.Namespace:
  parser = argparse.ArgumentParser(
    description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
  )
  parser.add_argument(
    '--out',
    type=pathlib.Path,
    default=report.RESULTS,
    help='the results file; a rerun replaces only its own lines',
  )
  parser.add_argument(
    '--page',
    type=pathlib.Path,
    help='the Markdown file that receives the tables; by default peers.md if '
    '--out is the committed results file, and otherwise none',
  )
  for name, choices in (
    ('systems', spec_lib.SYSTEMS),
    ('sizes', tuple(spec_lib.SIZES)),
    ('timeouts', (*spec_lib.TIMEOUTS, COMPRESSED)),
  ):
    parser.add_argument(
      f'--{name}', nargs='+', choices=choices, default=choices
    )
  parser.add_argument(
    '--kills', type=int, default=5, help='kills in each trial; at least 2'
  )
  parser.add_argument(
    '--patience_s',
    type=float,
    default=75.0,
    help='seconds without progress after which a trial counts as failed',
  )
  parser.add_argument(
    '--torch_env',
    type=pathlib.Path,
    default=harness.ROOT / 'runs' / 'peers_env',
    help='the virtual environment of the peers, which is built if necessary',
  )
  parser.add_argument(
    '--tables_only', action='store_true', help='regenerate the tables only'
  )
  args = parser.parse_args()
  if args.kills < 2:
    parser.error('--kills must be at least 2, because an interval needs two')
  if args.patience_s <= 0:
    parser.error('--patience_s must be positive')
  if args.tables_only and not args.out.exists():
    parser.error(f'--tables_only needs results, but {args.out} does not exist')
  if args.page and not report.has_markers(args.page):
    parser.error(f'--page must be a file that contains {report.MARKER} twice')
  if not args.tables_only and (problem := isolation.problem()):
    parser.error(f'the trials need Linux namespaces: {problem}')
  return args


def measure(args: argparse.Namespace, folder: str) -> None:
  """Runs the chosen trials, and stores each result as soon as it is known."""
  for size in args.sizes:
    for system in args.systems:
      if system == spec_lib.DDP and spec_lib.SIZES[size].link_mbps:
        continue  # Its workers share one torchrun, and so one link.
      default = spec_lib.Spec(
        system=system,
        size=size,
        timeouts={},
        kills=args.kills,
        patience_s=args.patience_s,
        torch_env=str(args.torch_env.absolute()),
        folder=folder,
      )
      candidates = {
        spec_lib.DEFAULT: [default],
        spec_lib.SHORTEST: [
          dataclasses.replace(default, timeouts=x)
          for x in systems.LADDERS.get(system, [])
        ],
      }
      if codec := spec_lib.CODECS.get(system):
        candidates[COMPRESSED] = [dataclasses.replace(default, codec=codec)]
      for variant in filter(candidates.get, args.timeouts):
        print(f'{system}, {size}, {variant}: ', end='', flush=True)
        result = harness.first_that_works(candidates[variant])
        result['parameters'] = default.shape.parameters
        result['commit'] = results.commit()
        result['load_average'] = round(os.getloadavg()[0], 2)
        report.store(args.out, result)
        print(result['failure'] or 'done', flush=True)


def main() -> None:
  args = parse()
  if not args.tables_only:
    if set(args.systems) != {spec_lib.DILOCO_JAX}:
      try:
        environment.ensure(args.torch_env)
      except subprocess.CalledProcessError as error:
        sys.exit(f'Could not build {args.torch_env}: {error}')
    args.out.parent.mkdir(parents=True, exist_ok=True)
    folder = tempfile.mkdtemp(prefix='peers_')
    print(f'The logs of the trials are in {folder}.')
    measure(args, folder)
  results = report.load(args.out)
  tables = report.tables(results)
  print(tables)
  is_committed = args.out.resolve() == report.RESULTS
  if page := args.page or (report.PAGE if is_committed else None):
    report.write_page(page, tables if args.page else report.page_table(results))


if __name__ == '__main__':
  main()
