"""Restarts all machines from states of the same moment, as virtual time saves them.

After a crash, the syncer cannot know who returns, nor how recent a checkpoint is.
Here its driver tells it, so that it waits for no other island and discards fewer
steps. The state is `SyncerState.first_start`.
"""

from diloco_jax.protocol import messages as m
from diloco_jax.protocol.syncer import policies
from diloco_jax.protocol.syncer.turn import Turn


def keeps_steps(turn: Turn, hello: m.Hello) -> bool:
  """Returns whether an island continues with the unmerged steps of its checkpoint.

  On a fixed schedule, it takes them again. It also does if the syncer does not know
  which samples they have read.
  """
  if not policies.of(turn).resumes_unmerged_steps or not hello.versions:
    return False
  account = turn.state.ledger.accounts.get(hello.island)
  return (
    hello.island in turn.state.first_start.unadmitted
    and account is not None
    and bool(account.ranges)
    and account.offered is None
    and account.since < hello.step
  )
