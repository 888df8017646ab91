"""Times the isotropic merge of one matrix on one core, by SVD and by iteration.

  taskset -c 0 python experiments/bench/isotropic.py

It prints a JSON line for each shape. The times are CPU seconds.
"""

import json
import pathlib
import sys
import time
from unittest import mock

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[2]))

import jax
import numpy as np

from diloco_jax.algorithm import isotropic

SHAPES = (64, 256), (256, 1024), (512, 2048), (1024, 1024), (2048, 2048)


def seconds(x: jax.Array, svd_side_max: int) -> float:
  with mock.patch.object(isotropic, 'SVD_SIDE_MAX', svd_side_max):
    compiled = jax.jit(lambda x: isotropic.equalized(x)).lower(x).compile()
  times = []
  for _ in range(2):
    began = time.process_time()
    compiled(x).block_until_ready()
    times.append(time.process_time() - began)
  return round(min(times), 4)


def main() -> None:
  for shape in SHAPES:
    x = jax.device_put(np.random.default_rng(0).standard_normal(shape, 'f'))
    row = {'svd_s': seconds(x, min(shape)), 'iteration_s': seconds(x, 0)}
    rate = round(isotropic.flops(shape) / row['iteration_s'])
    print(json.dumps({'shape': shape, **row, 'flops_per_s': rate}), flush=True)


if __name__ == '__main__':
  main()
