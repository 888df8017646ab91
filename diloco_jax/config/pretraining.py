"""The recipe of the `pretrain` configs. docs/pretraining.md states its rules."""

import math

from ml_collections import ConfigDict
from ml_collections import FieldReference

from diloco_jax import scaling_rules

TOY = 'toy'  # It rehearses a run on a CPU.
# The width and the depth of each size, from the smallest.
SHAPES = {
  '20m': (256, 4),
  '60m': (512, 8),
  '125m': (768, 10),
  '250m': (1024, 14),
  '500m': (1536, 14),
  '1b': (2048, 18),
}
TOKENS_PER_PARAMETER = 20  # Hoffmann et al., arXiv 2203.15556.
_WARMUP_SHARE = 1 / 40


def _size(section: ConfigDict, name: str) -> FieldReference:
  """An invalid value must not raise an error here, before it is validated."""
  return 1 + abs(section.get_ref(name).to_float() - 1)


class _IsUnset(FieldReference):  # type: ignore[misc]
  """Is 1 if a field is None, and otherwise 0. Operators would give None."""

  def get(self) -> float:
    return float(super().get() is None)


class _PowerOfTwo(FieldReference):  # type: ignore[misc]
  """Is the power of two that is nearest to a field by their ratio, and at least 1."""

  def get(self) -> float:
    return 2.0 ** round(math.log2(max(1, super().get())))


def apply_size(config: ConfigDict, size: str) -> None:
  """Sets the model and the sequence length. Raises ValueError for another size."""
  if size not in (TOY, *SHAPES):
    raise ValueError(
      f'the size {size!r} is none of {", ".join(SHAPES)} and {TOY}'
    )
  model = config.model
  if size == TOY:
    model.vocab, model.width, model.depth, model.heads = 1024, 64, 2, 2
    config.data.sequence = 64
  else:
    # One vocabulary lets all sizes share a tokenized corpus.
    model.vocab, config.data.sequence = 32_768, 2048
    model.width, model.depth = SHAPES[size]
    model.heads = model.width // 128
  model.qk_norm = True
  model.rope_theta = 10_000.0


def apply_budget(config: ConfigDict) -> None:
  """Sets the batch, the steps and the warm-up for the model of `apply_size`."""
  model = config.model
  layer = (4 + 3 * model.mlp_ratio) * model.width**2
  parameters = model.depth * layer + 2 * model.vocab * model.width
  tokens = TOKENS_PER_PARAMETER * parameters
  # The best batch of all islands together, by DeepSeek LLM (arXiv 2401.02954).
  best = 0.292 * (6 * parameters * tokens) ** 0.3271
  row = _size(config, 'islands') * _size(config.data, 'sequence')
  config.data.batch = _PowerOfTwo(row**-1 * best).to_int()
  steps = (row * _size(config.data, 'batch')) ** -1 * tokens
  config.steps = (steps + 0.5).to_int()
  # It is no reference, because a resumed run may get more steps.
  config.inner.warmup_steps = round(_WARMUP_SHARE * tokens / best)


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
