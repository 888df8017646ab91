"""The recipe of the `pretrain_*` configs. docs/pretraining.md states its rules."""

from ml_collections import ConfigDict
from ml_collections import FieldReference

# experiments/studies/pretraining tunes the recipe at these sizes.
_ISLANDS = 16
_PERIOD = 24
_WIDTH = 32


def _size(section: ConfigDict, name: str) -> FieldReference:
  """An invalid value must not raise an error here, before it is validated."""
  return 1 + abs(section.get_ref(name).to_float() - 1)


class _IsUnset(FieldReference):  # type: ignore[misc]
  """Is 1 if a field is None, and otherwise 0. Operators would give None."""

  def get(self) -> float:
    return float(super().get() is None)


def evaluate_every(config: ConfigDict, steps: int) -> None:
  """Evaluates by steps, unless the user sets `metrics.eval_every_s`."""
  is_unset = _IsUnset(config.metrics.get_ref('eval_every_s'))
  config.metrics.eval_every_steps = steps * is_unset.to_int()


def apply_recipe(config: ConfigDict) -> None:
  """Sets the optimizers and the exchange of a config that has a `sync.period`.

  The learning rates, the weight decay and the outer momentum are references, so
  they also follow a flag such as `--config.islands=16`.
  """
  config.inner.optimizer = 'muon'
  config.inner.muon_momentum = 0.92
  config.inner.beta1 = 0.7
  config.inner.beta2 = 0.995
  config.inner.schedule = 'wsd'
  config.inner.decay_fraction = 0.8
  config.inner.min_lr_ratio = 0.0
  config.sync.merge = 'mean'
  config.sync.upload = 'int4'
  config.sync.download = 'int4'

  islands = _size(config, 'islands')
  period = _size(config.sync, 'period') / _PERIOD
  width = _size(config.model, 'width') / _WIDTH
  # This is min(islands, _ISLANDS), which references do not support.
  capped = (islands + _ISLANDS - abs(islands - _ISLANDS)) / 2
  scale = (capped / _ISLANDS) ** 0.25 / period**0.5
  config.inner.muon_lr = 0.015 * scale
  config.inner.lr = 0.035 * scale / width ** (1 / 6)
  config.inner.weight_decay = 0.32 / islands / width
  config.outer.lr = 1.2 - 0.5 / islands**0.5
  config.outer.momentum = 1 - 0.63 / islands ** (1 / 3) / width**0.2
