"""What every runtime needs to turn a configuration into a run.

`assembly` builds the task and the trainer, `method` the exchange, and `corpus` the
data. `saved_models` and `directory` read and write what a run keeps, and `loading` is
`diloco_jax.load`.
"""

from diloco_jax.host.fs import deferred


def _fetch(known: deferred.Record, path: str, offset: int) -> None:
  from diloco_jax.bucket import archive

  archive.fetch(known, path, offset)


# Any run directory may be a staging folder, whose older files are only in its bucket.
deferred.fetch = _fetch
