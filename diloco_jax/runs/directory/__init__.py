"""Prepares, resumes and reads run directories."""

from diloco_jax import features
from diloco_jax.host.fs import deferred

# Any directory may be a staging folder, whose older files are only in its bucket.
deferred.fetch = lambda *arguments: features.bucket_archive.fetch(*arguments)
