"""The entry point `python -m diloco_jax.launch.role ROLE --workdir=DIR`."""

from diloco_jax.host import exiting
from diloco_jax.runtimes.processes.child import main

if __name__ == '__main__':
  exiting.run(main)
