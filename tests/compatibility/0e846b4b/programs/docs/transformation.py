# %% 1
import jax
import jax.numpy as jnp
import optax

from diloco_jax import algorithm

ISLANDS = 4
held_out = jax.random.normal(jax.random.key(1000), (1024, 8))


def loss(params, x):
  labels = x.sum(1) + 1
  return jnp.mean((x @ params['w'] + params['b'] - labels) ** 2)


def train(tx, masks=lambda step: {}):
  def train_step(carry, step):
    params, state = carry
    batches = jax.random.normal(jax.random.key(step), (ISLANDS, 16, 8))
    grads = jax.vmap(jax.grad(loss))(params, batches)
    updates, state = tx.update(grads, state, params, **masks(step))
    params = optax.apply_updates(params, updates)
    return (params, state), loss(state.global_params, held_out)

  params = {'w': jnp.zeros((ISLANDS, 8)), 'b': jnp.zeros(ISLANDS)}
  carry = params, tx.init(params)
  _, losses = jax.lax.scan(train_step, carry, jnp.arange(160))
  print('held-out MSE:', *(f'{x:.2f}' for x in losses[39::40]))


inner, outer = optax.sgd(0.005), optax.sgd(0.7, 0.5, nesterov=True)
# %% 2
>>> plain = algorithm.diloco(inner, outer, period=8)
>>> train(plain)
held-out MSE: 3.03 0.88 0.25 0.07
# %% 3
def median(deltas, weights):
  return jax.tree.map(lambda *x: jnp.median(jnp.stack(x), axis=0), *deltas)


tx = algorithm.diloco(
  inner, outer, period=8, fragments=2, overlap=2, merge=median, adopt='rebase'
)
# %% 4
>>> train(tx)
held-out MSE: 3.42 0.99 0.28 0.08
# %% 5
def masks(step):
  is_up = (step < 20) | (step >= 60)
  return {
    'active': jnp.array([step % 2 == 0, True, True, is_up]),
    'present': jnp.array([True, True, True, is_up]),
  }
# %% 6
>>> train(tx, masks)
held-out MSE: 3.84 1.29 0.44 0.14
