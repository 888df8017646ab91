"""What is left of a run that ends by epochs."""

from diloco_jax.protocol.immutable import Record


class Epochs(Record):
  """The remaining data.

  Attributes:
    steps_left: The inner steps that it makes, or None if steps end the run.
    awaited: The absent islands whose data the others wait for.
    revoked: The islands whose invitations are revoked. Nobody waits for them.
  """

  steps_left: int | None = None
  awaited: tuple[int, ...] = ()
  revoked: frozenset[int] = frozenset()
