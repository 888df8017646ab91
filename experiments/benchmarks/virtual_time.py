"""Prints the CPU time of 7,800 inner steps of 13 small islands in virtual time.

  JAX_COMPILATION_CACHE_DIR=/tmp/compiled python -m experiments.benchmarks.virtual_time

Run it twice, so that the second run finds its programs in that cache.
"""

import time

import jax

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.config import pretraining

SETTINGS = {
  'islands': 13,
  'steps': 600,
  'seed': 1,
  'model.width': 32,
  'data.sequence': 32,
  'data.batch': 2,
  'sync.period': 24,
  'sync.fragments': 8,
  'metrics.final_eval_tokens': 32768,
  'metrics.tensorboard': False,
}


def main() -> None:
  jax.config.update('jax_persistent_cache_min_compile_time_secs', 0)
  config = config_lib.default_config()
  config.update_from_flattened_dict(SETTINGS)
  pretraining.apply_recipe(config)
  summary = diloco_jax.run(diloco_jax.make_task, config, 'virtual').summary
  print(
    f'{time.process_time():.1f} CPU seconds, held-out loss'
    f' {summary["eval_loss"]}, parameters {summary["params_digest"]}'
  )


if __name__ == '__main__':
  main()
