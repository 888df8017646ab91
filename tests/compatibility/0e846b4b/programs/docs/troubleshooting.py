# %% 1
from diloco_jax.data.samples import Lease

batch = next(
  iter(task.batches('train', Lease(lane=0, lanes=2, begin=232, end=240)))
)
