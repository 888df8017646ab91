"""Frozen parameters may differ by rounding, and by nothing else."""

import ml_dtypes
import numpy as np
import pytest

from diloco_jax.errors import UserError
from diloco_jax.runs.assembly import frozen_sketch


@pytest.mark.parametrize('count', [1, 500])
@pytest.mark.parametrize('seed', range(4))
def test_rounding_passes_and_one_other_tensor_does_not(seed, count):
  rng = np.random.default_rng(seed)
  params = {
    f'w{k}': 10.0 ** rng.integers(-4, 3) * rng.normal(size=(8, 8))
    for k in range(count)
  }
  params |= {
    'zeros': np.zeros(3),
    'mask': np.array([1, -np.inf]),
    'empty': np.zeros(0),
  }
  wanted = frozen_sketch.verified(params, '', '')
  rounded = {k: x.astype(ml_dtypes.bfloat16) for k, x in params.items()}
  frozen_sketch.verified(rounded, wanted, '')
  for other in params['w0'].T, 3 * params['w0'], np.zeros((8, 8)):
    with pytest.raises(UserError, match='frozen parameters'):
      frozen_sketch.verified(params | {'w0': other}, wanted, '')
