"""The entry point `python -m diloco_jax.launch.role ROLE --workdir=DIR`."""

from diloco_jax.runtimes.roles import exiting
from diloco_jax.runtimes.roles.main import main

if __name__ == '__main__':
  exiting.run(main)
