# %% 1
import jax
import optax

from diloco_jax import algorithm

inner, outer = optax.adamw(1e-3), optax.sgd(0.7, 0.9, nesterov=True)
tx = algorithm.diloco(inner, outer, period=24, fragments=2, merge='rda')
state, update = tx.init(params), jax.jit(tx.update)
for batch in batches:
  grads = jax.vmap(jax.grad(loss))(params, batch)
  updates, state = update(grads, state, params)
  params = optax.apply_updates(params, updates)
model = state.global_params

# %% 2
config.task = 'my_code:make_task'  # Flax NNX, Linen or plain JAX
config.inner.optimizer = 'muon'  # or 'my_code:make_inner'
config.outer.rule = 'my_code:make_outer'  # any Optax optimizer
config.sync.merge = 'my_code:trimmed_mean'
config.sync.island_rule = 'my_code:make_rule'  # what an island sends and adopts

# %% 3
import diloco_jax

island = diloco_jax.connect('HOST:8476', params, token=token)
params = island.params
opt_state = tx.init(params)
while not island.should_stop:
  params, opt_state, loss = train_step(params, opt_state, next(batches))
  params = island.step(params, tokens=tokens_per_batch, loss=loss)
