"""`python -m diloco_jax`."""

import sys

from diloco_jax import errors
from diloco_jax import main
from diloco_jax.launch import dependencies

if __name__ == '__main__':
  try:
    with dependencies.explained():
      sys.exit(main.main(sys.argv))
  except errors.UserError as e:
    print(e, file=sys.stderr)  # noqa: T201
    sys.exit(e.EXIT_CODE)
