"""A run directory for tests that start the roles themselves."""

from diloco_jax.runs.directory import prepare


def make(run, workdir):
  """Initializes the directory of a new run, without a lock or a token."""
  workdir.mkdir(parents=True, exist_ok=True)
  prepare._initialize(run, workdir, again=False)
