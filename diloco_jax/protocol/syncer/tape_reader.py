"""What a syncer remembers: the tape, read back after a restart (rule 9).

`read_tape` turns the lines of all earlier incarnations into one Memory: which
versions of each fragment were made, by whom, along one ancestry, and who was
in the run. Lines of other kinds are for people and are skipped.
"""

from collections.abc import (
  Callable,
  Iterable,
  Iterator,
  Mapping,
  MutableSet,
  Sequence,
)
from collections.abc import Set as AbstractSet
from typing import Any, NamedTuple

from diloco_jax.protocol import branch_point
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import sample_ranges
from diloco_jax.protocol.settings import Settings


class TapeError(ValueError):
  """A tape that no syncer of this run has written."""


class Inclusion(NamedTuple):
  """The last merge of a fragment that included one island."""

  incarnation: int  # of the island
  version: m.Version
  capture: m.CaptureId
  slot: int = -1  # of the round
  step: int = 0  # the island's, at the capture


class Share(NamedTuple):
  """What one island gave to one merge."""

  island: int
  incarnation: int
  token_params: int


class Made(NamedTuple):
  """One version of a fragment, as the tape tells of it."""

  version: m.Version
  digest: str  # of the decoded broadcast
  round: m.RoundId | None = None
  slot: int = -1  # newest slot in it
  made_slot: int = -1  # that this merge took; -1: a start or drain value
  owner: int = -1  # `each`
  shares: tuple[Share, ...] = ()
  included: Mapping[int, Inclusion] = {}
  steps: int = 0  # Inner steps of all islands that are merged into it.
  tokens: int = 0  # The tokens of those steps.
  # The norm and the steps of each island's largest update until then.
  references: Mapping[int, tuple[float, int]] = {}

  @property
  def is_merge(self) -> bool:
    """Not a start value, nor one that a restart took back."""
    return self.round is not None


class Membership(NamedTuple):
  """The newest incarnation of one island index."""

  incarnation: int
  nonce: str
  entry: str
  begin: int  # first sample of its lease, in its lane
  first_step: int
  from_anchors: bool = False
  left: bool = False
  config_hash: str = ''  # Of the syncer that admitted it.


class Ended(NamedTuple):
  """The last known books of an incarnation that is over."""

  island: int
  incarnation: int
  step: int
  tokens: int
  trained: int
  lost: int
  lost_steps: int
  first_step: int
  carried: int


# Ends of a run after which there is nothing left to do.
DONE = ('steps', 'token_budget')


class Exported(NamedTuple):
  """The run ended, its parameters are on disk."""

  params_digest: str
  reason: str
  steps: int  # global steps that it was to have
  epochs: float = 0.0  # The passes that it has completed over every data set.
  config_hash: str = ''  # Of the syncer that exported.
  global_step: int = 0

  def is_extended(self, settings: Settings, token_params: int) -> bool:
    """Returns whether the token budget that ended the run has been raised."""
    tokens = settings.first_tokens + token_params // sum(settings.sizes)
    # Only the first shard knows why the run has ended early.
    is_early = settings.shard > 0 and self.global_step < self.steps
    return (
      (self.reason == 'token_budget' or is_early)
      and self.config_hash not in ('', settings.config_hash)
      and not 0 <= settings.token_budget <= tokens
    )

  def is_final(self, settings: Settings) -> bool:
    """Whether a syncer that comes back has nothing to do.

    A run that was interrupted goes on, and so does one that is to have more
    steps now.
    """
    if settings.epochs:
      return self.reason in DONE and settings.epochs <= self.epochs
    return self.reason in DONE and settings.steps <= self.steps


class Slots(MutableSet[int]):
  """A set of slots that stays small while it has few gaps."""

  def __init__(self, slots: Iterable[int] = ()) -> None:
    self.first_gap: int = 0  # All slots from 0 up to this one are in the set.
    self._others: set[int] = set()
    if isinstance(slots, Slots):
      self.first_gap = slots.first_gap
      slots = slots._others
    for slot in slots:
      self.add(slot)

  def __contains__(self, slot: object) -> bool:
    return slot in range(self.first_gap) or slot in self._others

  def __iter__(self) -> Iterator[int]:
    yield from range(self.first_gap)
    yield from self._others

  def __len__(self) -> int:
    return self.first_gap + len(self._others)

  def add(self, value: int) -> None:
    if value not in self:
      self._others.add(value)
    while self.first_gap in self._others:
      self._others.remove(self.first_gap)
      self.first_gap += 1

  def discard(self, value: int) -> None:
    if value in range(self.first_gap):
      self._others.update(range(value, self.first_gap))
      self.first_gap = value
    self._others.discard(value)


class Memory(NamedTuple):
  """All that a new incarnation of the syncer needs of the older ones."""

  ledger: sample_ranges.Ledger
  incarnation: int = 0  # the largest so far; never used again
  history: tuple[tuple[Made, ...], ...] = ()  # per fragment, oldest first
  members: Mapping[int, Membership] = {}
  ended: tuple[Ended, ...] = ()
  merged: Mapping[tuple[int, int], int] = {}  # token_params, per incarnation
  merges: int = 0
  slots: AbstractSet[int] = frozenset()  # merged or skipped
  next_slot: int = 0
  own_slots: Mapping[int, int] = {}  # `each`: newest merged slot per island
  steps_done: float = 0.0
  exported: Exported | None = None
  # Of the newest incarnation; see `resized`.
  islands: int = 0
  lanes: int = 0
  step_offset: int = 0  # Added to the inner steps that count for the budget.
  config_hashes: tuple[str, ...] = ()  # Of all incarnations, the newest last.
  # The merged token_params in the logged totals of ended incarnations.
  totals: Mapping[tuple[int, int], int] = {}


def read_tape(
  settings: Settings,
  lines: Iterable[Mapping[str, Any]],
  offered: Sequence[m.Version] = (),
) -> Memory:
  """The memory that these lines are.

  Args:
    settings: of the run.
    lines: of the syncer's tape, in order; JSON values with their `kind`.
    offered: The versions in the snapshot that the next syncer is offered.

  Raises:
    TapeError: a line does not fit those before it.
  """
  lines = list(lines)
  reader = Reader(settings)
  reader.expect([*restored_versions(lines), offered])
  for line in lines:
    reader.add(line)
  return reader.memory()


def restored_versions(
  lines: Iterable[Mapping[str, Any]],
) -> list[list[m.Version]]:
  """Returns the versions that each recovery went back to. Raises TapeError."""
  try:
    return [
      [m.Version(*x) for x in line['parents']]
      for line in lines
      if line['kind'] == 'recovered'
    ]
  except (KeyError, TypeError) as e:
    raise TapeError(f'recovered: {e!r}') from e


class Reader:
  """The memory while it is read."""

  def __init__(self, settings: Settings):
    self.settings = settings
    self.lines = 0
    lanes = settings.first_lanes or settings.lanes
    self.fields: dict[str, Any] = {
      'incarnation': 0,
      'merges': 0,
      'lanes': lanes,
      'config_hashes': ('',),
    }
    self.ledger = branch_point.first_ledger(settings, lanes)
    self.history: list[list[Made]] = []
    self.members: dict[int, Membership] = {}
    self.ended: dict[tuple[int, int], Ended] = {}
    self.merged: dict[tuple[int, int], int] = {}
    self.totals: dict[tuple[int, int], int] = {}
    # The newest step of each (island, incarnation) that is in a logged merge, or in
    # a checkpoint from which the next incarnation has continued.
    self.kept_until: dict[tuple[int, int], int] = {}
    self.slots = Slots()
    self.own_slots: dict[int, int] = {}
    self.next_slot = 0
    self.floor: tuple[m.Version, ...] = ()  # of the newest snapshot
    self.expect([])

  def expect(self, recoveries: Iterable[Sequence[m.Version]]) -> None:
    """Keeps the history back to these versions, until a recovery has used them.

    A resume from an old checkpoint goes back further than `history_max`.
    """
    count = self.settings.fragments
    self.expected = [list(x) for x in recoveries if len(x) == count]
    self.oldest_expected = [
      [min(known)]
      if (known := [x[p] for x in self.expected if x[p].merges >= 0])
      else []
      for p in range(count)
    ]

  def add(self, line: Mapping[str, Any]) -> None:
    """Adds the next line. Raises TapeError if it does not fit."""
    self.lines += 1
    take = _TAKERS.get(line['kind'])
    if take is None:
      return
    try:
      take(self, line)
    except (KeyError, TypeError, ValueError, IndexError) as e:
      raise TapeError(f'line {self.lines}, {line["kind"]}: {e!r}') from e

  def memory(self) -> Memory:
    return Memory(
      **self.fields,
      ledger=self._inherited(),
      history=tuple(tuple(x) for x in self.history),
      members=self.members,
      ended=tuple(self.ended.values()),
      merged=self.merged,
      totals=self.totals,
      slots=Slots(self.slots),
      next_slot=self.next_slot,
      own_slots=self.own_slots,
    )

  def _inherited(self) -> sample_ranges.Ledger:
    """Returns the ledger without what has died with the last syncer.

    An island that came before there was a Θ(0) holds no samples. The steps of a round
    that was closed but not logged as merged no longer count towards the budget.
    """
    ended = ((x.island, x.incarnation) for x in self.ledger.stints)
    ledger = sample_ranges.rolled_back(
      self.ledger, {x: self.kept_until.get(x, -1) for x in ended}
    )
    for island in () if self.history else ledger.accounts:
      ledger = sample_ranges.returned(ledger, island, -1)
    return ledger

  def incarnation(self, line: Mapping[str, Any]) -> None:
    number = int(line['incarnation'])
    if number <= self.fields['incarnation']:
      raise ValueError(f'incarnation {number} is not new')
    self.fields['incarnation'] = number
    self.ledger = self._inherited()
    islands = int(line.get('islands', 0))
    if self.settings.branch_point and not self.fields.get('islands'):
      # A branch's first syncer has divided the samples among its own lanes.
      self.fields['lanes'] = int(line.get('lanes', self.settings.lanes))
      self.ledger = branch_point.first_ledger(
        self.settings, self.fields['lanes']
      )
    if 'lanes' in line:
      now = resized(self.memory(), islands, int(line['lanes']))
      self.ledger = now.ledger
      self.fields |= {'lanes': now.lanes, 'step_offset': now.step_offset}
    newest = str(line.get('config_hash', ''))
    others = (x for x in self.fields['config_hashes'] if x and x != newest)
    self.fields |= {'islands': islands, 'config_hashes': (*others, newest)}

  def seeded(self, line: Mapping[str, Any]) -> None:
    first = m.Version(int(line['incarnation']), 0)
    digests = line['digests']
    if len(digests) != self.settings.fragments:
      raise ValueError(f'{len(digests)} fragments')
    self.history = [[Made(first, str(digest))] for digest in digests]
    self.floor = (first,) * len(digests)

  def snapshot(self, line: Mapping[str, Any]) -> None:
    versions = tuple(m.Version(*x) for x in line['versions'])
    if len(versions) != len(self.history):
      raise ValueError(f'{len(versions)} fragments')
    self.floor = versions

  def samples(self, line: Mapping[str, Any]) -> None:
    self.ledger = sample_ranges.entered(self.ledger, line['kind'], line)

  def divided(self, line: Mapping[str, Sequence[int]]) -> None:
    self.ledger = sample_ranges.divided(self.ledger, line['owners'])

  def admitted(self, line: Mapping[str, Any]) -> None:
    island = int(line['island'])
    if (old := self.members.get(island)) and not line.get('from_anchors'):
      self._keep(island, old.incarnation, int(line['first_step']))
    self.samples(line)
    self.members[island] = Membership(
      incarnation=int(line['incarnation']),
      nonce=str(line['nonce']),
      entry=str(line['entry']),
      begin=int(line['begin']),
      first_step=int(line['first_step']),
      from_anchors=bool(line.get('from_anchors')),
      config_hash=self.fields['config_hashes'][-1],
    )

  def left(self, line: Mapping[str, Any]) -> None:
    member = self.members.get(int(line['island']))
    if member is not None and member.incarnation == line['incarnation']:
      self.members[int(line['island'])] = member._replace(left=True)
      self.end(line)

  def end(self, line: Mapping[str, Any]) -> None:
    ended = Ended(*(int(line[name]) for name in Ended._fields))
    self.ended[ended.island, ended.incarnation] = ended

  def total(self, line: Mapping[str, int]) -> None:
    member = self.members.get(line['island'])
    if member is None or line['incarnation'] < member.incarnation:
      self.totals[line['island'], line['incarnation']] = line[
        'merged_token_params'
      ]

  def exported(self, line: Mapping[str, Any]) -> None:
    self.fields['exported'] = Exported(
      str(line['params_digest']),
      str(line['reason']),
      int(line['steps']),
      float(line.get('epochs', 0.0)),
      self.fields['config_hashes'][-1],
      int(line.get('global_step', 0)),
    )

  def skipped(self, line: Mapping[str, Any]) -> None:
    self._slot(int(line['slot']))

  def _slot(self, slot: int) -> None:
    self.slots.add(slot)
    self.next_slot = max(self.next_slot, slot + 1)

  def _keep(self, island: int, incarnation: int, step: int) -> None:
    key = island, incarnation
    self.kept_until[key] = max(step, self.kept_until.get(key, -1))

  def merge(self, line: Mapping[str, Any]) -> None:
    fragment = int(line['fragment'])
    mine = self.history[fragment]
    version, parent = m.Version(*line['version']), m.Version(*line['parent'])
    if mine[-1].version != parent:
      raise ValueError(f'parent {parent}, the last version is {mine[-1][0]}')
    expected = m.Version(self.fields['incarnation'], parent.merges + 1)
    if version != expected:
      raise ValueError(f'version {version} after {parent}')
    included = dict(mine[-1].included)
    shares = []
    size = self.settings.sizes[fragment]
    steps = mine[-1].steps
    for island, incarnation, capture, count, tokens, _, step in line['inputs']:
      steps += count
      included[island] = Inclusion(
        incarnation, version, m.CaptureId(incarnation, capture), line['slot'],
        step,
      )  # fmt: skip
      shares.append(Share(island, incarnation, tokens * size))
      self._keep(island, incarnation, step)
    owner, drain = int(line['owner']), bool(line['drain'])
    slot = int(line['slot'])
    references = dict(mine[-1].references)
    for island, norm, count in line.get('references', ()):
      references[island] = float(norm), int(count)
    mine.append(
      Made(
        version=version,
        digest=str(line['digest']),
        round=m.RoundId(*line['round']),
        slot=max(slot, mine[-1].slot) if owner < 0 else -1,
        made_slot=-1 if drain else slot,
        owner=owner,
        shares=tuple(shares),
        included=included,
        steps=steps,
        tokens=mine[-1].tokens + sum(x.token_params for x in shares) // size,
        references=references,
      )
    )
    self._trim(fragment)
    for share in shares:
      key = share.island, share.incarnation
      self.merged[key] = self.merged.get(key, 0) + share.token_params
    self.fields['merges'] += 1
    self.fields['steps_done'] = float(line['steps_done'])
    if not drain and owner < 0:
      self._slot(slot)
    if owner >= 0:
      self.own_slots[owner] = max(self.own_slots.get(owner, -1), slot)

  def _trim(self, fragment: int) -> None:
    """Forget what is old and older than the newest snapshot."""
    mine = self.history[fragment]
    floor = min([self.floor[fragment], *self.oldest_expected[fragment]])
    while (
      len(mine) > self.settings.limits.history_max and mine[0].version < floor
    ):
      del mine[0]

  def recovered(self, line: Mapping[str, Any]) -> None:
    """A restart took back these versions; what came after them is lost."""
    before, parents = self.memory(), [m.Version(*x) for x in line['parents']]
    kept = steps_kept(before, parents)
    self.ledger = sample_ranges.rolled_back(self.ledger, kept)
    self.kept_until |= kept
    memory = taken_back(
      before,
      int(line['incarnation']),
      parents,
      [str(x) for x in line['digests']],
    )
    self.history = [list(x) for x in memory.history]
    self.merged, self.slots = dict(memory.merged), Slots(memory.slots)
    self.fields['merges'] = memory.merges
    if parents in self.expected:
      self.expected.remove(parents)
      self.expect(self.expected)


def unmerged(
  ledger: sample_ranges.Ledger, included: Sequence[Mapping[int, Inclusion]]
) -> sample_ranges.Ledger:
  """Returns every sample to its pool that is in none of these fragments."""
  for island, account in ledger.accounts.items():
    own = (x.get(island) for x in included)
    steps = (x.step for x in own if x and x.incarnation == account.incarnation)
    ledger = sample_ranges.returned(ledger, island, max(steps, default=-1))
  return ledger


def resized(memory: Memory, islands: int, lanes: int) -> Memory:
  """Returns the memory for a syncer with these numbers of islands and lanes.

  The global step is the counted inner steps per configured island, so the count
  is scaled to keep it where it was.
  """
  if memory.islands in (0, islands) and memory.lanes == lanes:
    return memory._replace(islands=islands)
  closed = unmerged(memory.ledger, [x[-1].included for x in memory.history])
  made = closed.stint_steps
  scaled = -(-(made + memory.step_offset) * islands // (memory.islands or 1))
  ledger = memory.ledger
  if lanes != memory.lanes:
    ledger = sample_ranges.resharded(closed, memory.lanes, lanes)
  return memory._replace(
    ledger=ledger, islands=islands, lanes=lanes, step_offset=scaled - made
  )


def taken_back(
  memory: Memory,
  incarnation: int,
  parents: Sequence[m.Version],
  digests: Sequence[str],
) -> Memory:
  """The memory after a restart took back these versions.

  Each gets the new incarnation and keeps its count. Merges after it are lost:
  what they held counts as not merged, and their slots are open again.

  Raises:
    ValueError: a version is not in the history.
  """
  merged, slots = dict(memory.merged), Slots(memory.slots)
  merges = memory.merges
  history = []
  for made, parent, digest in zip(
    memory.history, parents, digests, strict=True
  ):
    lost = after(made, parent)
    for x in lost:
      merges -= x.is_merge
      for share in x.shares:
        merged[share.island, share.incarnation] -= share.token_params
      if x.made_slot >= 0 and x.owner < 0:
        slots.discard(x.made_slot)
    kept = made[: len(made) - len(lost)]
    again = kept[-1]._replace(
      version=m.Version(incarnation, parent.merges),
      digest=digest,
      round=None,
      made_slot=-1,
      shares=(),
    )
    history.append((*kept, again))
  return memory._replace(
    history=tuple(history), merged=merged, slots=slots, merges=merges
  )


def steps_kept(
  memory: Memory, parents: Sequence[m.Version]
) -> dict[tuple[int, int], int]:
  """Returns the newest step that stays merged if these versions are restored.

  The keys are the (island, incarnation) pairs that lose a merge. The step is -1
  for a pair that loses all of them.
  """
  steps: dict[tuple[int, int], int] = {}
  kept: list[Made] = []
  for made, parent in zip(memory.history, parents, strict=True):
    lost = after(made, parent)
    kept += made[: len(made) - len(lost)]
    steps |= {(y.island, y.incarnation): -1 for x in lost for y in x.shares}
  for x in kept:
    for island, own in x.included.items():
      if own.step > steps.get((island, own.incarnation), own.step):
        steps[island, own.incarnation] = own.step
  return steps


def after(made: Sequence[Made], version: m.Version) -> list[Made]:
  """The versions made after this one. Raises ValueError: it is not there."""
  for place in range(len(made) - 1, -1, -1):
    if made[place].version == version:
      return list(made[place + 1 :])
  raise ValueError(f'{version} is not on the tape')


_TAKERS: dict[str, Callable[..., None]] = {
  'run_started': Reader.incarnation,
  'seeded': Reader.seeded,
  'snapshot': Reader.snapshot,
  sample_ranges.ADMITTED: Reader.admitted,
  sample_ranges.OFFERED: Reader.samples,
  sample_ranges.TAKEN: Reader.samples,
  sample_ranges.RETURNED: Reader.samples,
  sample_ranges.DIVIDED: Reader.divided,
  'left': Reader.left,
  'ended': Reader.end,
  'island_total': Reader.total,
  'slot_skipped': Reader.skipped,
  'merge': Reader.merge,
  'recovered': Reader.recovered,
  'exported': Reader.exported,
}
