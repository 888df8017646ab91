"""Recognizes a data set that an island describes differently now (rule 18).

Positions belong to the training rows. Other held-out data therefore changes
nothing, and other mixture weights apply from where the reading has got to.
Another list of sources makes a new data set, in which each known source continues.
"""

from collections.abc import Iterable

from diloco_jax.protocol import messages as m
from diloco_jax.protocol import mixing
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.mixing import Origin
from diloco_jax.protocol.sample_ranges import Ledger
from diloco_jax.protocol.syncer import state as s
from diloco_jax.protocol.syncer.data import data_sets
from diloco_jax.protocol.syncer.data import samples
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
  keys = hello.source_keys
  replaced = data_sets.replaced(turn, ledger, index)
  current = {k: x for k, x in ledger.origins.items() if k not in replaced}
  alike = {
    k: x._replace(keys=x.keys or keys)
    for k, x in current.items()
    if x.sources.key == sources.key
  }
  for key, origin in alike.items():
    if origin.sources == sources:
      return data._replace(key=key), origin
  for key, origin in alike.items():
    is_own_site = key == before.key or not data.is_own
    if is_own_site and not _is_in_use(turn, ledger, key, index):
      unspent = samples.unspent_of(turn, ledger, key)
      # Without keys, what an island has only skipped also counts.
      begins = [x.begin for x in unspent]
      until = max(
        sample_ranges.frontiers(unspent) if keys else begins, default=0
      )
      earlier = (*origin.earlier, m.Mixture(until, origin.sources.weights))
      return data._replace(key=key), origin._replace(
        sources=sources, earlier=earlier
      )
  known = current.get(data.key)
  if known and known.sources.weights == sources.weights:
    return data, known  # The same tokens are in other files.
  if data.key in ledger.origins:  # That data set has gone on in another way.
    data = data._replace(key=f'{data.key}x{len(ledger.origins)}')
  if data.key in ledger.divisions:
    return data, Origin(sources, keys=keys)
  previous = data_sets.vacant(turn, ledger, index)
  if before.key not in previous:
    previous.append(before.key)
  carried = mixing.carry(keys, _positions(turn, ledger, previous))
  if before.data and not carried:
    if read := sample_ranges.spent(
      samples.unspent_of(turn, ledger, before.key)
    ):
      turn.note(
        'data_changed',
        island=index,
        before=before.key,
        data=data.key,
        epochs=read / before.data.rows,
        rows=data.rows,
      )
  return data, Origin(sources, keys=keys, carried=carried)


def logged(origin: Origin, known: Origin | None) -> dict[str, object]:
  """Returns what the event log needs of an origin, given the one that it has."""
  fields: dict[str, object] = {'origin': (origin.sources, origin.earlier)}
  if not origin.keys:
    return fields
  if origin == known:
    return {}
  return fields | {'source_keys': origin.keys, 'carried': origin.carried}


def note_rows_read(turn: Turn) -> None:
  """Logs the rows read of each source, from which a resume finds its length."""
  ledger = turn.state.ledger
  if positions := _positions(turn, ledger, ledger.divisions):
    current = [ledger.origins.get(x) for x in data_sets.holders(turn)]
    turn.note(
      mixing.ROWS_READ,
      global_step=turn.state.global_step,
      keys=tuple(key for x in current if x for key in x.keys),
      positions=tuple(positions.values()),
    )


def _positions(
  turn: Turn, ledger: Ledger, keys: Iterable[str]
) -> dict[str, m.SourcePosition]:
  """Returns each source's position in the last of these data sets that has it."""
  found = {}
  for key in keys:
    origin = ledger.origins.get(key)
    if origin and origin.keys and key in ledger.divisions:
      begins = sample_ranges.frontiers(samples.unspent_of(turn, ledger, key))
      shuffle = ledger.divisions[key].shuffle
      for x in origin.positions(shuffle, begins):
        found[x.key] = x
  return found


def _is_in_use(turn: Turn, ledger: Ledger, key: str, index: int) -> bool:
  """Returns whether another island that is present has this data set."""
  return any(
    x.id != index and ledger.accounts[x.id].key == key
    for x in turn.with_status(s.ENTERING, s.READY, s.LIVE, s.QUARANTINED)
  )
