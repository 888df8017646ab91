"""The quadratic synchronization rule: merges become rarer (arXiv 2310.14423).

  diloco-jax train --config=quickstart --config.method=qsr --config.launch.runtime=one_program

  A round that begins at the learning rate η lasts H = max(H₀, ⌊(α / η)²⌋) steps,
  and ends with θ_m ← mean θ.

The warm-up uses the period of the peak learning rate, and the last round ends with
the run. It needs `due`, so it runs in the transformation and as one program.

Departures from the paper: α is not tuned. H₀ is half of the gallery's period and
α = √H₀ times the peak, so that it merges about as often as the other methods.
"""

import jax
import optax

from diloco_jax.methods import common


def merge_steps(setup: common.Setup) -> set[int]:
  shortest, relative_rate = max(1, setup.period // 2), setup.schedule(1.0)
  step, steps = 0, set()
  while step < setup.steps:
    with jax.ensure_compile_time_eval():
      rate = 1.0 if step < setup.period else float(relative_rate(step))
    step = min(step + int(shortest / rate**2), setup.steps)
    steps.add(step)
  return steps


def make(
  setup: common.Setup,
  lr: common.AdamRate = 0.01,
  b1: float = 0.8,
  b2: float = 0.99,
) -> common.Method:
  merges = merge_steps(setup)
  return common.Method(
    inner=common.clipped(common.adamw(setup, lr, b1, b2)),
    outer=optax.sgd(1.0),
    period=setup.period,
    messages=len(merges),
    runtimes=common.SINGLE_PROGRAM,
    due=[step + 1 in merges for step in range(max(setup.steps, setup.length))],
  )
