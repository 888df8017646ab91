"""Counts what a compiled training step costs one device, and its MFU ceiling.

  python -m experiments.benchmarks.step_cost.run lm_1b_gpu --save step.hlo
  python -m experiments.benchmarks.step_cost.run lm_1b_gpu inner.optimizer=muon
  python -m experiments.benchmarks.step_cost.run step.hlo --top 20

Compiling for a GPU needs the extra `cuda`, but no GPU. Reading a file of HLO
text does not need JAX.

The ceiling is the MFU if every kernel and collective ran at the chip's peak
rates, in the compiled order. It compares programs and is not a measurement.
Branches and loops without a trip count are listed apart, as "if due". If a
GPU's program is counted with a TPU as --chip, only the FLOPs and the
collectives are meaningful, because the fusions are those of the GPU.
"""

import argparse
import ast
from collections.abc import Sequence
import json
import math
import pathlib
import sys

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from experiments.benchmarks.step_cost import cost
from experiments.benchmarks.step_cost import hlo
from experiments.benchmarks.step_cost import report


def _parse_arguments(argv: Sequence[str] | None) -> argparse.Namespace:
  parser = argparse.ArgumentParser(
    description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
  )
  parser.add_argument('source', help='a shipped config, or a file of HLO text')
  parser.add_argument(
    'settings', nargs='*', default=[], help='SETTING=VALUE or xla_OPTION=VALUE'
  )
  parser.add_argument('--chip', choices=cost.CHIPS, default='h100')
  parser.add_argument('--link', type=float, help="GB/s in place of the chip's")
  parser.add_argument(
    '--save', type=pathlib.Path, help='keep the HLO text here'
  )
  parser.add_argument(
    '--top', type=int, default=0, help='list this many of the largest costs'
  )
  parser.add_argument('--json', action='store_true', help='print all figures')
  return parser.parse_intermixed_args(argv)


def _check(args: argparse.Namespace) -> None:
  """Raises UserError for the mistakes that can be found without compiling."""
  problems = [
    Problem(text, 'no value', 'SETTING=VALUE or xla_OPTION=VALUE', '')
    for text in args.settings
    if '=' not in text
  ]
  if args.settings and pathlib.Path(args.source).is_file():
    expected = 'none with a file of HLO, which is already compiled'
    problems.append(Problem(args.source, 'settings', expected, ''))
  if args.link is not None and not 0 < args.link < math.inf:
    problems.append(Problem('--link', str(args.link), 'a positive number', ''))
  if args.top < 0:
    problems.append(Problem('--top', str(args.top), 'a number >= 0', ''))
  if args.save and (args.save.is_dir() or not args.save.parent.is_dir()):
    expected = 'a file in a folder that exists'
    problems.append(Problem('--save', str(args.save), expected, ''))
  if problems:
    raise UserError(problems)


def _settings(texts: Sequence[str]) -> dict[str, object]:
  """Returns the values of NAME=VALUE, as Python literals or else as strings."""
  settings: dict[str, object] = {}
  for text in texts:
    name, _, value = text.partition('=')
    try:
      settings[name] = ast.literal_eval(value)
    except (ValueError, SyntaxError):
      settings[name] = value
  return settings


def _hlo_text(source: str, settings: Sequence[str]) -> str:
  path = pathlib.Path(source)
  if path.is_file():
    return path.read_text('utf-8', errors='replace')
  from experiments.benchmarks.step_cost import programs  # It imports JAX.

  return programs.compile_config(source, _settings(settings))


def _count(args: argparse.Namespace) -> str:
  """Returns the text to print."""
  text = _hlo_text(args.source, args.settings)
  if args.save:
    args.save.write_text(text, 'utf-8')
  chip = cost.CHIPS[args.chip]
  if args.link:
    chip = chip._replace(link_bytes_per_s=args.link * 1e9)
  facts = hlo.facts(text)
  costs = cost.analyze(text, chip)
  if args.json:
    return json.dumps({**facts, **costs})
  return '\n'.join(report.lines(costs, facts, chip, args.top))


def main(argv: Sequence[str] | None = None) -> int:
  args = _parse_arguments(argv)
  try:
    _check(args)
    print(_count(args))
  except UserError as e:
    print(e, file=sys.stderr)
    return UserError.EXIT_CODE
  return 0


if __name__ == '__main__':
  sys.exit(main())
