"""The recipe of the `pretrain_*` configs. docs/pretraining.md states its rules."""

from ml_collections import ConfigDict
from ml_collections import FieldReference

from diloco_jax import scaling_rules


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
  config.inner.muon_momentum = scaling_rules.MUON_MOMENTUM
  config.inner.beta1 = scaling_rules.BETA1
  config.inner.beta2 = scaling_rules.BETA2
  config.inner.schedule = 'wsd'
  config.inner.decay_fraction = 0.8
  config.inner.min_lr_ratio = 0.0
  config.sync.merge = 'mean'
  config.sync.upload = 'int4'
  config.sync.download = 'int4'

  ruled = scaling_rules.values(
    _size(config, 'islands'),
    _size(config.sync, 'period'),
    _size(config.model, 'width'),
  )
  config.inner.muon_lr = ruled.muon_lr
  config.inner.lr = ruled.adam_lr
  config.inner.weight_decay = ruled.weight_decay
  config.outer.lr = ruled.outer_lr
  config.outer.momentum = ruled.outer_momentum
