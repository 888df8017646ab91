# %% 1
from diloco_jax.data import samples


def batches(self, split, lease):
  if split == 'test':
    return iter(self.held_out)
  return samples.Batches(self.source, self.batch, lease, self.seed)
