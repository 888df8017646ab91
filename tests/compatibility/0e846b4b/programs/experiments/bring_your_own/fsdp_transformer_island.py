"""A transformer that learns to count, with FSDP over two processes.

Start it twice, with COORDINATOR=127.0.0.1:PORT and RANK=0 or 1.
"""

from os import environ

from flax import linen as nn
import jax
import numpy as np
import optax

import diloco_jax

STEPS, VOCABULARY, WIDTH = 100, 32, 32
tx = optax.adamw(1e-2)


class Transformer(nn.Module):
  """One decoder layer."""

  @nn.compact
  def __call__(self, tokens: jax.Array) -> jax.Array:
    """Returns the logits of each next token."""
    x = nn.Embed(VOCABULARY, WIDTH)(tokens)
    x += nn.MultiHeadAttention(4)(
      nn.RMSNorm()(x), mask=nn.make_causal_mask(tokens)
    )
    x += nn.Dense(WIDTH)(nn.gelu(nn.Dense(4 * WIDTH)(nn.RMSNorm()(x))))
    return nn.Dense(VOCABULARY, name='lm_head')(nn.RMSNorm()(x))


def sequences(rng: np.random.Generator) -> np.ndarray:
  """Returns rows that count upward from a random number."""
  return (rng.integers(0, VOCABULARY, (8, 1)) + np.arange(17)) % VOCABULARY


def loss_fn(params: optax.Params, tokens: jax.Array) -> jax.Array:
  """Returns the mean cross-entropy."""
  logits = Transformer().apply(params, tokens[:, :-1])
  return optax.softmax_cross_entropy_with_integer_labels(
    logits, tokens[:, 1:]
  ).mean()


def init() -> tuple[optax.Params, optax.OptState]:
  """Returns the parameters and the optimizer state."""
  params = Transformer().init(jax.random.key(0), np.zeros((1, 16), int))
  return params, tx.init(params)


def update(
  params: optax.Params, opt: optax.OptState, tokens: jax.Array
) -> tuple[optax.Params, optax.OptState, jax.Array]:
  """Takes one step."""
  loss, grads = jax.value_and_grad(loss_fn)(params, tokens)
  updates, opt = tx.update(grads, opt, params)
  return optax.apply_updates(params, updates), opt, loss


def main() -> None:
  """Trains, and prints the last training loss."""
  where, rank = environ['COORDINATOR'], int(environ['RANK'])
  jax.distributed.initialize(
    where,
    2,
    rank,
    coordinator_bind_address=where,
    cluster_detection_method='deactivate',
  )
  mesh = jax.sharding.Mesh(jax.devices(), 'fsdp')
  rows, whole = (jax.NamedSharding(mesh, x) for x in (jax.P('fsdp'), jax.P()))
  shardings = jax.tree.map(
    lambda x: rows if x.ndim else whole, jax.eval_shape(init)
  )
  train_step = jax.jit(
    update, out_shardings=(*shardings, whole), donate_argnums=(0, 1)
  )
  rng = np.random.default_rng([int(environ.get('SEED', '0')), rank])
  params, opt = jax.jit(init, out_shardings=shardings)()
  address, token = environ['SYNCER'], environ['TOKEN']
  island = diloco_jax.connect(address, params, token=token, extra=opt)
  while not island.should_stop:
    params, opt = island.params, island.extra
    tokens = jax.make_array_from_process_local_data(rows, sequences(rng))
    params, opt, loss = train_step(params, opt, tokens)
    island.step(params, tokens=tokens.size, loss=loss, extra=opt)
  print(f'training loss {loss:.3f}')


if __name__ == '__main__':
  main()
