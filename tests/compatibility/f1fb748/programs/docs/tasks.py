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
trained = diloco_jax.load('runs/mine', task)
model = task.module(trained.params, trained.state)
# %% 3
task = NnxTask(
  make_model, loss, batches, frozen=lambda path: 'lora' not in path
)
# %% 4
launch.serve(run_config, pathlib.Path('runs/tuned'), params=load_pretrained())
# %% 5
from diloco_jax.tasks.parameters_only import ParametersOnly


def pretrained(config):
  return ParametersOnly(load_pretrained())
