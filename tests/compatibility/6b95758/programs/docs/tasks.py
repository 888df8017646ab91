# %% 1
from diloco_jax.tasks import LinenTask, NnxTask


def nnx_loss(model, batch):  # The model is in training or evaluation mode.
  error = model(batch['x']) - batch['y']
  return (error**2).mean(), {'mae': abs(error).mean()}


def linen_loss(model, batch, train):  # The model is bound to its variables.
  return ((model(batch['x'], train) - batch['y']) ** 2).mean()


task = NnxTask(lambda rngs: MyNnxModel(rngs), nnx_loss, batches)
task = LinenTask(MyLinenModel(), linen_loss, batches)

# %% 2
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

# %% 3
launch.serve(run_config, pathlib.Path('runs/tuned'), params=load_pretrained())
