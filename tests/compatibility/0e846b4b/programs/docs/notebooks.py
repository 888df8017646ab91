# %% 1
def loss(model, batch):
  error = model(batch['x'])[:, 0] - batch['y']
  jax.debug.print('largest error: {}', jnp.abs(error).max())
  return jnp.mean(error**2)


task = diloco_jax.tasks.NnxTask(make_model, loss, batches)

with jax.debug_nans():  # The traceback leads to the line that made a NaN.
  diloco_jax.run(task, config, 'virtual')

with jax.disable_jit():  # print and breakpoint() see values.
  diloco_jax.run(task, config, 'virtual')
