"""How much work was trained, merged and lost.

Work is counted in *token-parameters*, which are tokens times the size of a
fragment, because each fragment merges a step at another time.
"""

from diloco_jax.protocol.immutable import Record


class Totals(Record):
  """The work of one incarnation. What is neither merged nor lost is pending.

  Attributes:
    trained: The work that it has reported.
    merged: The part of it that is in the global model.
    lost: The part that adoptions have overwritten.
    lost_steps: The same in steps.
    carried: The part that its predecessor trained, and a checkpoint has restored.
  """

  trained: int = 0
  merged: int = 0
  lost: int = 0
  lost_steps: int = 0
  carried: int = 0


class RunTotals(Record):
  """The work of the whole run.

  Attributes:
    merged_token_params: The work that is in the global model.
    forgotten_token_params: The work of incarnations older than `SyncerState.past`.
  """

  merged_token_params: int = 0
  forgotten_token_params: int = 0
