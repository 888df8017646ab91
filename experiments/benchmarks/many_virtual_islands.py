"""Prints the CPU time of a whole 72-step run of 64 islands in virtual time.

python -m experiments.benchmarks.many_virtual_islands
"""

import time

import jax

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.runs import assembly
from experiments.configs import study


def main() -> None:
  jax.config.update('jax_enable_compilation_cache', False)
  config = study.get_config()
  config.islands, config.steps, config.data.batch = 64, 72, 1
  task = assembly.make_task(config_lib.resolve(config))
  loss = diloco_jax.run(task, config, 'virtual').summary['eval_loss']
  print(f'{time.process_time():.1f} CPU seconds, held-out loss {loss:.6f}')


if __name__ == '__main__':
  main()
