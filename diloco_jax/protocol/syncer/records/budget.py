"""The inner steps that end a run."""

from diloco_jax.protocol.immutable import Record


class Steps(Record):
  """The steps of all islands together.

  Attributes:
    steps_made: Those that count towards the budget. A crash can lower it.
    step_offset: A term in that count, which keeps the global step the same when a
      run resumes with another number of islands.
    is_shared: Whether islands on a fixed schedule have begun to share the budget.
    exported_step: The global step of the model that a data-parallel run has
      exported before it resumed.
  """

  steps_made: int = 0
  step_offset: int = 0
  is_shared: bool = False
  exported_step: int = 0
