"""Checks the flags that `sweep`, `tune` and the plan of a sweep share."""

from absl import flags

from diloco_jax.cli import parser
from diloco_jax.config import method as method_lib
from diloco_jax.config.schema import ONE_PROGRAM
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError


def check(verb: str, args: flags.FlagValues) -> None:
  given = parser.settings(args)
  problems = [
    Problem(f'--{x}', 'nothing', 'a value', 'see --help')
    for x in ('config', 'workdir')
    if x in args and args[x].value is None
  ]
  if given.get('launch.runtime', 'virtual') not in ('virtual', ONE_PROGRAM):
    got = given['launch.runtime']
    problems.append(
      Problem('--config.launch.runtime', got, f'virtual or {ONE_PROGRAM}', '')
    )
  if verb != 'tune' and 'seed' in given and args.seeds:
    problems.append(
      Problem('--config.seed, --seeds', 'both', 'one of them', '')
    )
  if problems:
    raise UserError(problems)
  from diloco_jax.sweeps import design

  design.choose_length(args.config, given)
  # The options of the config's own optimizer still tune the baseline.
  method_lib.override(args.config, given.keys() - method_lib.OPTIONS.keys())
