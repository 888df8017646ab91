# %% 1
params, state = nnx.state(model, nnx.Param, ...)
island = diloco_jax.connect(
  address, params, token=token, extra=(nnx.state(optimizer), state)
)
while not island.should_stop:
  opt_state, state = island.extra
  nnx.update(model, island.params, state)
  nnx.update(optimizer, opt_state)
  train_step(model, optimizer, next(batches))
  params, state = nnx.state(model, nnx.Param, ...)
  extra = nnx.state(optimizer), state
  island.step(params, tokens=tokens_per_batch, extra=extra, state=state)

trained = diloco_jax.load(DIR, ParametersOnly(params, state))
nnx.update(model, trained.params, trained.state)
