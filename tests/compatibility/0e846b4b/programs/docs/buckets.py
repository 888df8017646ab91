# %% 1
from diloco_jax.bucket import reading

print(reading.local('gs://BUCKET/runs/first'))
# %% 2
from diloco_jax.bucket import writing

writing.delete_milestone('gs://BUCKET/runs/first', 4000)
