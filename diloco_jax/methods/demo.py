"""DeMo: decoupled momentum, with a small message in each step (arXiv 2411.19870).

  diloco-jax train --config=quickstart --config.method=demo

  Each island:  e ← βe + ηg;  s = IDCT(TopK(DCT(e)));  e ← e - s
  All of them:  Θ ← Θ - η (sign(mean s) + λΘ)

TopK keeps 32 coefficients of the discrete cosine transform of each chunk, which has
at most 64 by 64 values. With SGD inside and a period of 1, the pseudo-gradient is ηg.
A coefficient's mean is over its senders. Without `as_published`, it is over all
islands, and a chunk's sides are powers of two.

Departures from the paper: gradients are clipped, β is tuned, and positions have 16 bits.
"""

from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from diloco_jax import algorithm
from diloco_jax.methods import chunked_dct
from diloco_jax.methods import common
from diloco_jax.methods.common import Tensors

KEPT = 32


class LargestFrequencies(NamedTuple):
  """Sends the largest coefficients of each chunk, and their positions."""

  any_side: bool = False

  def encode(self, x: jax.Array) -> tuple[jax.Array, ...]:
    spectra = chunked_dct.to_spectra(x, self.any_side)
    _, where = jax.lax.top_k(jnp.abs(spectra), min(KEPT, spectra.shape[1]))
    return jnp.take_along_axis(spectra, where, 1), where.astype(jnp.uint16)

  def decode(
    self, arrays: tuple[jax.Array, ...], shape: tuple[int, ...]
  ) -> jax.Array:
    values, where = arrays
    spectra = jnp.zeros(shape).reshape(len(values), -1)
    spectra = jnp.put_along_axis(spectra, where, values, 1, inplace=False)
    return chunked_dct.from_spectra(spectra, shape, self.any_side)


@common.accepts_zero_weights
def merge(messages: Sequence[Tensors], weights: jax.Array) -> Tensors:
  def mean(*sent: jax.Array) -> jax.Array:
    spectra = jax.vmap(chunked_dct.to_spectra)(jnp.stack(sent))
    # What was not sent returns from the two transforms as a rounding error.
    is_sent = abs(spectra) > 1e-5 * abs(spectra).max(-1, keepdims=True)
    return chunked_dct.from_spectra(
      common.mean_of_senders(is_sent * spectra, weights), sent[0].shape
    )

  return dict(jax.tree.map(mean, *messages))


def make(
  setup: common.Setup,
  lr: common.AdamRate = 0.02,
  error_decay: float = 0.99,
  weight_decay: float = 0.08,
  as_published: bool = True,
) -> common.Method:
  schedule = setup.schedule(lr)
  return common.Method(
    inner=common.clipped(optax.sgd(schedule)),
    outer=optax.chain(
      optax.scale_by_sign(),
      optax.add_decayed_weights(weight_decay),
      optax.scale_by_learning_rate(schedule),
    ),
    period=1,
    messages=setup.steps,
    merge=merge if as_published else 'mean',
    upload=algorithm.custom_codec('dct', LargestFrequencies(as_published)),
    island_rule=algorithm.island_rules.error_feedback(error_decay),
  )
