"""Makes sure that all training loops of a run have the same island rule.

No code is sent. A loop sends the *sketch* of its rule instead: a few numbers that
the rule gives for fixed inputs. Without a rule, the sketch is empty.
"""

import json
import pathlib

import jax
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.algorithm.checked_rule import CheckedRule
from diloco_jax.host import placing
from diloco_jax.host.fs import disk
from diloco_jax.run_dir import RunDir

_TOLERANCE = 1e-3  # Processors round differently.


def sketch(rule: CheckedRule | None, partition: A.Partition) -> str:
  """Returns the mean magnitudes of a rule's results for the smallest fragment."""
  if rule is None:
    return '[]'
  specs = sorted(partition.specs(int(np.argmin(partition.sizes))).items())
  # The stream of this generator is the same in all versions of NumPy.
  rng = np.random.RandomState(0)
  inputs = [
    {
      k: np.asarray(rng.uniform(-1, high, x.shape), np.float32)
      for k, x in specs
    }
    for high in (1, 2, 3)
  ]
  with placing.on_host():
    results = jax.device_get(jax.jit(rule.rehearse)(*inputs))
  # The offset tells a result from its negative.
  means = [
    float(np.abs(x + k).mean())
    for x in jax.tree.leaves(results)
    if x.size
    for k in (0, 1)
  ]
  return json.dumps(means)


def objection(
  workdir: pathlib.Path, configured: str | None, theirs: str
) -> str:
  """Returns why a loop's sketch is refused, or ''. Raises OSError, ValueError.

  Args:
    workdir: The run directory.
    configured: The sketch of the config's rule, or None if the first loop decides.
    theirs: The loop's sketch.
  """
  got = [float(x) for x in json.loads(theirs)]
  path = RunDir(workdir).island_rule
  if configured is None and not path.exists():
    disk.write_atomic(path, json.dumps(got))
  wanted = json.loads(configured or path.read_text('utf-8'))
  if len(got) == len(wanted) and np.allclose(
    got, wanted, _TOLERANCE, equal_nan=True
  ):
    return ''
  own = 'an island rule with other results' if got else 'an island rule'
  how = 'sync.island_rule' if configured else 'its first loop'
  return (
    f'the run has {own if wanted else "no island rule"}, as {how} has decided;'
    ' pass the same on every island, or change it in a new run with branch_from'
  )
