"""Trains one method of the gallery, and prints its held-out loss and its traffic.

python -m experiments.methods sparseloco --runtime=virtual --lr=0.02
"""

import argparse
from collections.abc import Sequence
import math

from diloco_jax import errors
from diloco_jax import methods
from diloco_jax.methods import common
from experiments.methods import training

_BASELINES = 'diloco', 'local_adamw', 'parallel_adamw', 'parallel_muon'
METHODS = methods.SYNCHRONOUS | {x: methods.BASELINES[x] for x in _BASELINES}
del METHODS['spes']  # The task has no experts.


def _parser() -> argparse.ArgumentParser:
  parser = argparse.ArgumentParser(
    'python -m experiments.methods', description=__doc__
  )
  names = parser.add_subparsers(dest='method', required=True)
  setup = common.Setup()
  for name, make in METHODS.items():
    own = names.add_parser(name)
    own.add_argument(
      '--runtime', choices=make(setup).runtimes, default='transformation'
    )
    defaults = {'seed': 1} | setup._asdict() | common.hyperparameters(make)
    defaults.pop('as_published', None)
    for flag, x in defaults.items():
      own.add_argument(
        f'--{flag}', type=type(x), default=x, help=f'default: {x}'
      )
  return parser


def main(argv: Sequence[str] | None = None) -> None:
  parser = _parser()
  args = vars(parser.parse_args(argv))
  make = METHODS[args.pop('method')]
  for name in args.keys() - {'runtime', *common.Setup._fields}:
    if not 0 <= args[name] < math.inf:
      parser.error(f'--{name} must be finite and not negative')
  setup = common.Setup(*map(args.pop, common.Setup._fields))
  try:
    loss, sent = training.Trainer(setup).train(make, **args)
  except errors.UserError as error:
    parser.error(str(error))
  print(
    f'held-out loss {loss:.4f}; each island would upload {sent / 1e6:.3g} MB'
  )


if __name__ == '__main__':
  main()
