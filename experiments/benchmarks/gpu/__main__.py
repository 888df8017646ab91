"""Checks and measures the package on one GPU.

.ci/gpu                       Prints the next calls to make, the most valuable first.
.ci/gpu steps islands         Runs these parts, and records their rows.
.ci/gpu step-1b-muon          Runs a single job.
.ci/gpu study --trace=FILE    Continues the comparison of methods.
.ci/gpu --toy steps           Rehearses a part on a CPU, and records nothing.
.ci/gpu --record=rows.jsonl   Records the rows that another machine has written.
"""

import argparse
from collections.abc import Iterator, Sequence
import json
import os
import pathlib
import sys
import tempfile
import time

from diloco_jax.telemetry.jsonl import Row
from experiments import results
from experiments.benchmarks.gpu import calls
from experiments.benchmarks.gpu import models
from experiments.benchmarks.gpu import parts
from experiments.benchmarks.gpu import rows
from experiments.benchmarks.gpu import runner
from experiments.benchmarks.gpu import trials


def _parser() -> argparse.ArgumentParser:
  parser = argparse.ArgumentParser(
    '.ci/gpu',
    description=__doc__,
    epilog='\n'.join(
      f'{part}: {" ".join(x.name for x in jobs)}'
      for part, jobs in parts.PARTS.items()
    ),
    formatter_class=argparse.RawDescriptionHelpFormatter,
  )
  add = parser.add_argument
  add('names', nargs='*', metavar='PART', help='a part or a job')
  add('--toy', action='store_true', help='rehearse at toy size on a CPU')
  add('--out', type=pathlib.Path, default='runs/gpu', help='for logs and rows')
  add('--limit_s', type=float, default=540, help='the most seconds of a call')
  add('--commit', default=results.commit(), help='for a copy without git')
  add('--trace', type=pathlib.Path, help="the study's trace of spot machines")
  add('--record', type=pathlib.Path, help='a rows.jsonl to record')
  return parser


def _selected(names: Sequence[str], is_toy: bool) -> dict[str, list[parts.Job]]:
  """Returns the named jobs by part. Raises ValueError for an unknown name."""
  known = {x.name for jobs in parts.PARTS.values() for x in jobs}
  if unknown := set(names) - known - {*parts.PARTS, parts.STUDY}:
    raise ValueError(f'{min(unknown)} is neither a part nor a job; see --help')
  selected = {}
  for part, jobs in parts.PARTS.items():
    own = [x for x in jobs if x in parts.named(names)]
    if is_toy:
      toys = (x._replace(size=models.TOY) for x in own)
      own = list({x.name: x for x in toys}.values())
    if own:
      selected[part] = own
  if parts.STUDY in names:
    selected[parts.STUDY] = []
  return selected


def _study(
  args: argparse.Namespace,
  scratch: pathlib.Path,
  found: Sequence[Row],
  deadline: float,
) -> Iterator[runner.Outcome]:
  """Runs trials until none is left, while the caller adds their rows to `found`."""
  if args.trace:
    os.environ[trials.TRACE_VARIABLE] = str(args.trace.resolve())

  def wanted() -> list[parts.Job]:
    if args.toy:
      return parts.study([], models.TOY)[:1]
    return parts.study([*rows.read(rows.RECORDED), *found])

  return runner.run_as_wanted(wanted, args.out.resolve(), scratch, deadline)


def _show(outcome: runner.Outcome) -> None:
  job, status, seconds, figures, log = outcome
  lines = log.read_text('utf-8', 'replace').splitlines()
  print(f'{job.name}: {status} after {seconds} s {json.dumps(figures)}')
  if status == runner.OK:
    shown = [x for x in lines if x.startswith('kernels:')][:6]
  else:
    shown = [*lines[-8:], f'The whole log is {log}.']
  for line in shown:
    print(f'  {line[:200]}', flush=True)


def main() -> int:
  parser = _parser()
  args = parser.parse_args()
  try:
    selected = _selected(args.names, args.toy)
    if args.record:
      rows.record(rows.read(args.record))
    machine = rows.machine(args.toy or not selected)
  except (OSError, ValueError) as error:
    parser.error(str(error))
  if not selected:
    print(*calls.next_calls(rows.read(rows.RECORDED), args.limit_s), sep='\n')
    return 0
  if args.toy:
    os.environ['JAX_PLATFORMS'] = 'cpu'
    # Optimizing would take most of a rehearsal's time.
    os.environ['JAX_DISABLE_MOST_OPTIMIZATIONS'] = '1'
    os.environ.setdefault('TORCHDYNAMO_DISABLE', '1')
  args.out.mkdir(parents=True, exist_ok=True)
  found: list[Row] = []
  deadline = time.monotonic() + args.limit_s
  with tempfile.TemporaryDirectory() as scratch:
    for part, jobs in selected.items():
      folder = pathlib.Path(scratch)
      outcomes = runner.run(jobs, args.out.resolve(), folder, deadline)
      if part == parts.STUDY:
        outcomes = _study(args, folder, found, deadline)
      for outcome in outcomes:
        _show(outcome)
        row = {'part': part, 'job': outcome.job.name, 'status': outcome.status}
        row |= outcome.figures | {'commit': args.commit} | machine
        with (args.out / 'rows.jsonl').open('a', encoding='utf-8') as file:
          print(json.dumps(row), file=file)
        found.append(row)
  if not args.toy:
    rows.record(found)
  wanted = {x.name for jobs in selected.values() for x in jobs}
  if unstarted := sorted(wanted - {x['job'] for x in found}):
    print(f'No time was left for {" ".join(unstarted)}.')
  return int(bool(unstarted) or any(x['status'] != runner.OK for x in found))


if __name__ == '__main__':
  sys.exit(main())
