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
def torch_batches(dataset, size, lease):
  from torch.utils import data

  sampler = data.DistributedSampler(dataset, lease.lanes, lease.lane)
  for epoch in range(10**9):
    sampler.set_epoch(epoch)
    yield from data.DataLoader(dataset, size, sampler=sampler, drop_last=True)
# %% 3
from flax import nnx
import numpy as np

from diloco_jax.data import samples, sources
from diloco_jax.tasks import NnxTask


def make_task(config):
  args, size = config.task_args, config.data.batch
  rng = np.random.default_rng(0)
  x = rng.normal(size=(4096 + size, args.features))
  y = x.sum(axis=1) + rng.normal(0, args.noise.scale, len(x))
  x, y = x.astype(np.float32), y.astype(np.float32)

  def batches(split, lease):
    if split == 'test':
      return [{'x': x[4096:], 'y': y[4096:]}]
    train = sources.Arrays(x=x[:4096], y=y[:4096])
    return samples.Batches(train, size, lease, config.seed)

  def loss(model, batch):
    return ((model(batch['x'])[:, 0] - batch['y']) ** 2).mean()

  return NnxTask(
    lambda rngs: nnx.Linear(args.features, 1, rngs=rngs), loss, batches
  )
# %% 4
import numpy as np

from diloco_jax.data import samples, sources


def dirichlet_batches(x, y, batch, clients=8, alpha=0.1):
  rng = np.random.default_rng(0)
  shares = rng.dirichlet(np.full(clients, alpha), y.max() + 1)
  owners = np.array([rng.choice(clients, p=shares[label]) for label in y])

  def training_batches(lease):
    own = owners == lease.lane
    source = sources.Arrays(x=x[own], y=y[own])
    return samples.Batches(source, batch, lease, seed=0)

  return training_batches
# %% 5
def sampled_batches(clients, config, lease):
  size, seed = config.data.batch, config.seed
  return samples.Clients(clients, size, lease, seed, steps=8)
# %% 6
from diloco_jax.tasks.parameters_only import ParametersOnly


def pretrained(config):
  return ParametersOnly(load_pretrained())
