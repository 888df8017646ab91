"""Trains on the task of the fixed-batch study, and keeps each held-out loss."""

from collections.abc import Callable, Mapping
import hashlib
import json
import pathlib
import time

import jax

from diloco_jax import config as config_lib
from experiments import one_program
from experiments import results
from experiments.studies.scaling import fixed_batch

Settings = dict[str, object]
HERE = pathlib.Path(__file__).parent


def _with_transformation(run: config_lib.RunConfig) -> float:
  return one_program.train(run)[1]


def held_out_loss(
  arm: str,
  settings: Mapping[str, object],
  train: Callable[[config_lib.RunConfig], float] = _with_transformation,
) -> float:
  """Returns the stored loss of these settings, and trains first if there is none."""
  text = json.dumps(settings, sort_keys=True)
  key = hashlib.sha256(text.encode()).hexdigest()[:12]
  for row in results.read(HERE):
    if row['key'] == key:
      return float(row['eval_loss'])
  config = config_lib.default_config()
  config.update_from_flattened_dict(fixed_batch.SETUP | dict(settings))
  began_s = time.process_time()
  loss = train(config_lib.resolve(config))
  jax.clear_caches()
  row = {
    'key': key,
    'arm': arm,
    'eval_loss': loss,
    'cpu_s': round(time.process_time() - began_s),
    'settings': settings,
  }
  results.keep(HERE, row, key=('key',))
  return loss
