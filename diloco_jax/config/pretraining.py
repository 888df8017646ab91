"""The recipe of the `pretrain_*` configs. docs/pretraining.md states its rules."""

from ml_collections import ConfigDict
from ml_collections import FieldReference

# experiments/studies/pretraining tunes the recipe at these sizes.
_PERIOD = 24
_WIDTH = 32


def _size(section: ConfigDict, name: str) -> FieldReference:
  """An invalid value must not raise an error here, before it is validated."""
  return 1 + abs(section.get_ref(name).to_float() - 1)


def apply_recipe(config: ConfigDict) -> None:
  """Sets the optimizers and the exchange of a config that has a `sync.period`.

  The learning rates, the weight decay and the outer momentum are references, so
  they also follow a flag such as `--config.islands=16`.
  """
  config.inner.optimizer = 'muon'
  config.inner.muon_momentum = 0.9
  config.inner.beta1 = 0.8
  config.inner.beta2 = 0.99
  config.inner.schedule = 'wsd'
  config.inner.decay_fraction = 0.8
  config.inner.min_lr_ratio = 0.0
  config.sync.merge = 'mean'
  config.sync.upload = 'int4'
  config.sync.download = 'int4'

  islands = _size(config, 'islands')
  period = _size(config.sync, 'period') / _PERIOD
  width = _size(config.model, 'width') / _WIDTH
  config.inner.muon_lr = 0.018 / period**0.5
  config.inner.lr = 0.025 / period**0.5 / width**0.25
  config.inner.weight_decay = 0.4 / islands / width
  config.outer.lr = 1 - 0.4 / islands
  config.outer.momentum = 1 - 0.8 / islands**0.5 / width ** (1 / 6)
