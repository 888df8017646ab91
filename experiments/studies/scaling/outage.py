"""Compares masks in `algorithm.diloco` with a paused island in virtual time.

  python -m experiments.studies.scaling.outage

Four islands train with Decoupled DiLoCo's settings, and one misses 120 steps.
It prints the lines of outage.jsonl.
"""

import dataclasses
import json

import numpy as np

from diloco_jax import config as config_lib
from diloco_jax.chaos import plan
from diloco_jax.runs import assembly
from experiments import in_process
from experiments import one_program
from experiments.configs import study

OUTAGE = range(200, 320)


def masks(step: int) -> dict[str, np.ndarray]:
  is_up = np.array([True, True, True, step not in OUTAGE])
  return {'active': is_up, 'present': is_up}


def main() -> None:
  fault = plan.Fault(OUTAGE.start, plan.PAUSE, 3, len(OUTAGE))
  for seed in range(3):
    config = study.get_config()
    config.seed = seed
    run = config_lib.resolve(config)
    result = in_process.run_in_virtual_time(
      assembly.make_task(run),
      run,
      world_of=lambda x: dataclasses.replace(x, faults=(fault,)),
    )
    # Real islands make up for the missed steps, so this gives equal tokens.
    config.steps += len(OUTAGE) // config.islands
    _, loss = one_program.train(config_lib.resolve(config), masks=masks)
    row = {'virtual': result.summary['eval_loss'], 'transformation': loss}
    print(json.dumps({'seed': seed, **row}), flush=True)


if __name__ == '__main__':
  main()
