"""On equal islands without faults, each shipped config trains as in the last release.

A small model stands in for the config's own, and long runs are shortened.
"""

import importlib
import pkgutil
import re

import jax
import jax.numpy as jnp
import pytest

import diloco_jax
from diloco_jax.config import builtin
from diloco_jax.config import schema
from diloco_jax.migrations.settings import RENAMED_CONFIGS
from tests import releases
from tests.comparisons import regression
from tests.conformance import trial


class Task(regression.Task):
  """It has a tensor for each of 24 fragments."""

  def init(self, key):
    params, state = super().init(key)
    return params | {
      'layers': [{'bias': jnp.zeros(4)} for _ in range(24)]
    }, state

  def loss(self, params, *args):
    v = params['v'] + jnp.stack(jax.tree.leaves(params['layers'])).mean(0)
    return super().loss(params | {'v': v}, *args)


def _observed(name):
  shipped = importlib.import_module(f'{builtin.__name__}.{name}').get_config()
  settings = {
    path: x
    for path, x in schema.flatten(shipped.to_dict()).items()
    if path.startswith(('preset', 'sync.', 'outer.', 'inner.'))
  }
  settings |= {
    'islands': min(4, shipped.islands),
    'steps': min(120, shipped.steps),
    'inner.warmup_steps': min(10, shipped.inner.warmup_steps),
    'inner.accumulate': 1,
    'metrics.tape_replay_mb': 0.0,
  }
  with trial.captured() as output:
    result = diloco_jax.run(Task(), regression.config_of(settings), 'virtual')
  return {
    'warnings': re.findall('warning: (.*)', output.getvalue()),
    **{
      x: result.summary[x]
      for x in ('tokens_merged', 'params_digest', 'eval_loss')
    },
  }


def _all_observed():
  names = [x.name for x in pkgutil.iter_modules(builtin.__path__)]
  names.remove('fleet')  # It configures a simulation without a model.
  return {x: _observed(x) for x in names}


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.extended
def test_no_shipped_config_has_a_new_warning_or_result(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  released = releases.call(releases.PREVIOUS, _all_observed)
  assert len(released) >= 30
  today = {x: _observed(RENAMED_CONFIGS.get(x, x)) for x in released}
  assert today == released
