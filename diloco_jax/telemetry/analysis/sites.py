"""How often each site's data was read, and what the model has gained on it."""

from collections.abc import Iterator, Sequence
import math
import pathlib
import statistics
from typing import NamedTuple

from diloco_jax.protocol.syncer.data.epochs import Usage
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import participants
from diloco_jax.telemetry.jsonl import Row

LOSS = 'eval_sample_loss'  # It is on the same tokens in all of a site's rows.
WORSE = 0.01  # A smaller relative rise of a held-out loss is not reported.


class Losses(NamedTuple):
  """The held-out losses of one site."""

  islands: tuple[int, ...]
  first: float
  last: Row


def worsening(who: str, first: float, last: float) -> str:
  """Returns a warning if a site's held-out loss has risen, or else ''."""
  if last - first <= WORSE * abs(first):
    return ''
  return (
    f'the model has become worse on the data of {who}: its held-out loss went'
    f' from {first:.4g} to {last:.4g}'
  )


def means(rows: Sequence[Row]) -> Row:
  """Returns the mean of each held-out metric that all these evaluations have."""
  names = [k for k in rows[0] if k.startswith('eval_') and k != LOSS]
  return {
    k: statistics.fmean(x[k] for x in rows)
    for k in names
    if all(x.get(k) is not None for x in rows)
  }


class Sites:
  """Accumulates the event log and the sites' evaluations."""

  def __init__(self) -> None:
    self.losses: dict[str, Losses] = {}
    self._line: Row = {}  # The newest `data_plan` or `data_total`.
    self._is_complete = False
    self.is_mostly_unread = False
    self._changes: dict[str, Row] = {}  # The `data_changed` of each new key.

  def on_tape(self, line: Row) -> None:
    if line['kind'] in ('data_plan', 'data_total'):
      self._line, self._is_complete = line, False
      self.is_mostly_unread = False
    elif line['kind'] == 'data_mostly_unread':
      self.is_mostly_unread = True
    elif line['kind'] == 'data_changed':
      self._changes[line['data']] = line
    elif line['kind'] == 'exported':
      self._is_complete = line.get('reason') == 'steps'

  def on_evaluation(self, row: Row) -> None:
    row = row | {x: math.nan for x in (LOSS, 'eval_loss') if row[x] is None}
    old = self.losses.get(row['site'], Losses((), row[LOSS], row))
    islands = tuple(sorted({*old.islands, row['island']}))
    self.losses[row['site']] = Losses(islands, old.first, row)
    for key, other in list(self.losses.items()):
      if key != row['site'] and row['island'] in other.islands:
        # The island has other data now, or another site has taken its index.
        rest = tuple(x for x in other.islands if x != row['island'])
        self.losses[key] = other._replace(islands=rest)

  def first_loss(self, site: str) -> float:
    return self.losses[site].first if site in self.losses else math.nan

  def _evaluated(self) -> list[Losses]:
    """Returns the sites that have evaluated the final model, or else all."""
    present = [x for x in self.losses.values() if x.islands]
    step = max((x.last['global_step'] for x in present), default=0)
    final = [
      x for x in present if x.last['final'] and x.last['global_step'] == step
    ]
    return final or present

  def _losses_by_data(self) -> dict[str, Losses]:
    """Returns the losses under the keys of the data that their islands read."""
    data_of = {k: x.key for x in self._usage().values() for k in x.islands}
    present = {key: x for key, x in self.losses.items() if x.islands}
    found: dict[str, Losses] = {}
    for key, losses in present.items():
      data = data_of.get(losses.islands[0], key)
      found[key if data in found or data in present else data] = losses
    return found

  def _earlier_epochs(self, key: str) -> float:
    """Returns the epochs of the data that a site had before it changed."""
    changes = dict(self._changes)
    epochs = 0.0
    while (line := changes.pop(key, None)) and line[
      'before'
    ] not in self._usage():
      epochs += line['epochs']
      key = line['before']
    return epochs

  def evaluation(self) -> Row:
    """Returns the means over the sites' newest evaluations, or {}."""
    rows = [x.last for x in self._evaluated()]
    if not rows:
      return {}
    newest = max(rows, key=lambda x: (x['global_step'], x['final']))
    return {k: newest[k] for k in ('global_step', 'final')} | means(rows)

  def _usage(self) -> dict[str, Usage]:
    return {x[0]: Usage(*x) for x in self._line.get('data', ())}

  def rows(self, workdir: pathlib.Path) -> list[Row]:
    """Returns a row for each site; docs/metrics.md defines the columns."""
    usage, names, found = self._usage(), participants.names(workdir), []
    losses = self._losses_by_data()
    for key in usage | losses:
      data, loss = usage.get(key), losses.get(key)
      islands = (data or losses[key]).islands
      total = data if self._line.get('kind') == 'data_total' else None
      found.append(
        {
          'site': key,
          'name': logs.islands_text(islands, names),
          'islands': list(islands),
          'rows': data and data.rows,
          'epochs': total
          and total.read / total.rows + self._earlier_epochs(key),
          'unread_rows': total and total.unread,
          'first_eval_loss': loss and loss.first,
          'eval_loss': loss and loss.last[LOSS],
          'evaluated_step': loss and loss.last['global_step'],
        }
      )
    return found

  def warnings(self, workdir: pathlib.Path) -> Iterator[str]:
    """Yields what went wrong with the sites' data or their losses."""
    if self._line.get('kind') == 'data_total':
      yield from logs.repetitions(self._line, participants.names(workdir))
    again = 'the same commands resume the run for that data'
    for row in self.rows(workdir):
      if row['unread_rows'] and self._is_complete:
        yield (
          f'the run ended without {row["name"]}, whose epochs lack'
          f' {row["unread_rows"]:,} unread rows; {again}'
        )
      if row['eval_loss'] is not None:
        yield from filter(
          None,
          [worsening(row['name'], row['first_eval_loss'], row['eval_loss'])],
        )
    evaluated = {
      k for x in self._evaluated() if x.last['final'] for k in x.islands
    }
    for row in self.rows(workdir) if evaluated else ():
      if evaluated.isdisjoint(row['islands']):
        yield f'{row["name"]} has not evaluated the final model, so its held-out loss is left out'
    if (count := self._line.get('never_joined')) and self._is_complete:
      yield f'{count} of the sites never joined, so their data is unread; {again}'


def describe(row: Row) -> str:
  """Returns one of `Sites.rows` as a line of text."""
  parts = []
  if row['epochs'] is not None:
    parts.append(f'{row["epochs"]:,.2f} epochs of {row["rows"]:,} rows')
  if row['eval_loss'] is not None:
    parts.append(
      f'held-out loss from {row["first_eval_loss"]:.4f} to {row["eval_loss"]:.4f}'
    )
  return f'{row["name"]}: {", ".join(parts) or "no results"}'
