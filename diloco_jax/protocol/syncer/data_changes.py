"""Recognizes a data set that an island describes differently now (rule 18).

Positions belong to the training rows. Other held-out data therefore changes
nothing, and other mixture weights apply from where the reading has got to.
"""

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.sample_ranges import Ledger
from diloco_jax.protocol.sample_ranges import Origin
from diloco_jax.protocol.syncer import samples
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.turn import Turn


def identify(
  turn: Turn, index: int, hello: m.Hello, ledger: Ledger
) -> tuple[m.DataSet | None, Origin | None]:
  """Returns a new island's data set under the run's key for it, and its origin.

  Args:
    turn: The turn.
    index: The island.
    hello: Its request to join.
    ledger: The ledger to which its predecessor's samples have been returned.
  """
  data = hello.data
  sources = hello.sources
  if data is None or sources is None:
    return data, None
  before = ledger.accounts.get(index, sample_ranges.Account())
  alike = {
    k: x for k, x in ledger.origins.items() if x.sources.key == sources.key
  }
  for key, origin in alike.items():
    if origin.sources == sources:
      return data._replace(key=key), origin
  for key, origin in alike.items():
    is_own_site = key == before.key or not data.is_own
    if is_own_site and not _is_in_use(turn, ledger, key, index):
      until = max((x.begin for x in _unspent(turn, ledger, key)), default=0)
      earlier = (*origin.earlier, m.Mixture(until, origin.sources.weights))
      return data._replace(key=key), Origin(sources, earlier)
  if known := ledger.origins.get(data.key):
    if known.sources.weights == sources.weights:
      return data, known  # These are the same tokens in other files.
    # Other islands have gone on with other weights, so this is a new site.
    data = data._replace(key=f'{data.key}x{len(ledger.origins)}')
  if before.data and data.key not in ledger.divisions:
    if read := sample_ranges.spent(_unspent(turn, ledger, before.key)):
      turn.note(
        'data_changed',
        island=index,
        before=before.key,
        data=data.key,
        epochs=read / before.data.rows,
        rows=data.rows,
      )
  return data, Origin(sources)


def _is_in_use(turn: Turn, ledger: Ledger, key: str, index: int) -> bool:
  """Returns whether another island that is present has this data set."""
  return any(
    x.id != index and ledger.accounts[x.id].key == key
    for x in turn.with_status(s.ENTERING, s.READY, s.LIVE, s.QUARANTINED)
  )


def _unspent(turn: Turn, ledger: Ledger, key: str) -> list[m.SampleRange]:
  ranges = list(ledger.pool_of(key))
  for index, account in ledger.accounts.items():
    if account.key == key and account.held:
      ranges += account.after(
        samples.spent_step(turn, turn.islands[index])
      ).held
  return ranges
