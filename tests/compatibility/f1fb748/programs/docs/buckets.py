# %% 1
from diloco_jax.bucket import reading

print(reading.local('gs://BUCKET/runs/first'))
