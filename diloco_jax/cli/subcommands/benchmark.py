"""`benchmark`: check and time a training step on this machine's devices."""

from collections.abc import Sequence
import sys

from absl import flags

from diloco_jax.cli import output
from diloco_jax.cli import parser
from diloco_jax.config.schema import RunConfig


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  with output.diverted():  # A config file may print.
    run = parser.planned_run(args)
  from diloco_jax.cli.benchmarking import results
  from diloco_jax.cli.benchmarking import supervisor

  if args.part is not None:
    return _benchmark_part(args, run)
  command = [sys.executable, '-m', 'diloco_jax', 'benchmark', *words]
  found = supervisor.run(command, args.time_limit_s)
  lines = [results.as_json(found)] if args.json else results.lines(found)
  print('\n'.join(lines))  # noqa: T201
  return 0 if found.passed else 1


def _benchmark_part(args: flags.FlagValues, run: RunConfig) -> int:
  from diloco_jax.cli.benchmarking import parts
  from diloco_jax.cli.benchmarking import results

  records = parts.records(
    args.part,
    run,
    parser.settings(args),
    rank=args.rank,
    coordinator=args.coordinator or '',
    time_limit_s=args.time_limit_s,
  )
  while True:
    with output.diverted():
      record = next(records, None)
    if record is None:
      return 0
    print(results.encode(*record), flush=True)  # noqa: T201
