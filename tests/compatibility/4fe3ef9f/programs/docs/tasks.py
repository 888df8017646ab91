# %% 3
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
