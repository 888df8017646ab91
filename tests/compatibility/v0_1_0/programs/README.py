# %% 1
import diloco_jax
import jax

task, params = diloco_jax.load('runs/quickstart')
print(task.sample(params, 300, jax.random.key(0)))
# %% 2
import diloco_jax

island = diloco_jax.connect('HOST:8476', params, token=token)
params = island.params
while not island.should_stop:
  params, opt_state, loss = train_step(params, opt_state, next(batches))
  params = island.step(params, tokens=tokens_per_batch, loss=loss)
