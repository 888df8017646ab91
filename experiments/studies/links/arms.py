"""The methods of the study, and their settings on each link."""

import math

import optax

from diloco_jax import methods
from diloco_jax import scaling_rules
from diloco_jax.methods import common
from diloco_jax.methods import decoupled_diloco
from diloco_jax.methods import decoupled_muloco
from diloco_jax.methods import scaled_muon

WARMUP_STEPS = 50
_RULED = scaling_rules.values(islands=13, period=24, width=32)


def period(link: int) -> int:
  """Returns a period that leaves a third of the link free, in whole fragments."""
  return 8 * math.ceil(1.5 * link / 8)


def _warmup_steps(setup: methods.Setup) -> int:
  return max(WARMUP_STEPS, setup.period)


def islands_muon(
  setup: methods.Setup, lr_scale: float = 1.0, outer_lr: float = 1.0
) -> methods.Method:
  """Returns `decoupled_muloco` with a warm-up of at least one period."""
  return decoupled_muloco.make(
    setup, None, lr_scale, _warmup_steps(setup), outer_lr
  )


def islands_adamw(
  setup: methods.Setup, lr: float = 0.01, outer_lr: float = 0.7
) -> methods.Method:
  """Returns `decoupled_diloco` with the same warm-up."""
  inner = _adamw(setup.schedule(lr, _warmup_steps(setup)), 0.8, 0.99)
  return decoupled_diloco.make(setup, lr, outer_lr)._replace(inner=inner)


def _adamw(
  lr: optax.Schedule, b1: float, b2: float
) -> optax.GradientTransformation:
  return common.clipped(
    optax.adamw(lr, b1, b2, weight_decay=common.WEIGHT_DECAY)
  )


def _parallel(
  setup: methods.Setup,
  inner: optax.GradientTransformation,
  **tuned: methods.Log | methods.Momentum,
) -> methods.Method:
  return methods.METHODS['parallel_adamw'](setup)._replace(
    inner=inner, tuned=tuned
  )


def parallel_muon(
  setup: methods.Setup,
  warmup_steps: int = WARMUP_STEPS,
  lr: float = 0.02,
  adam_lr: float = 0.04,
  momentum: float = scaling_rules.MUON_MOMENTUM,
) -> methods.Method:
  """Returns data parallelism with the inner optimizer of `islands_muon`."""
  rates = (setup.schedule(x, warmup_steps) for x in (lr, adam_lr))
  inner = scaled_muon.optimizer(
    *rates, _RULED.weight_decay, setup.tensors, momentum=momentum
  )
  return _parallel(
    setup,
    common.clipped(inner),
    lr=methods.Log(),
    adam_lr=methods.Log(),
    momentum=methods.Momentum(),
  )


def parallel_adamw(
  setup: methods.Setup,
  warmup_steps: int = WARMUP_STEPS,
  lr: float = 0.02,
  b1: float = 0.8,
  b2: float = 0.99,
) -> methods.Method:
  """Returns data parallelism with the inner optimizer of `islands_adamw`."""
  inner = _adamw(setup.schedule(lr, warmup_steps), b1, b2)
  return _parallel(
    setup, inner, lr=methods.Log(), b1=methods.Momentum(), b2=methods.Momentum()
  )
