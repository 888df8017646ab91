"""A machine's lines on the tape: where it began, what it was fed, what it said.

The lines follow from the events alone, to the byte: a tape can be made again
from its own events, and a difference is a line that was lost or altered.
"""

from collections.abc import Iterable, Mapping
from typing import Any

import xxhash

from diloco_jax.migrations import logs as migrations
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import serialization
from diloco_jax.protocol.island import state as island_state
from diloco_jax.protocol.settings import Settings
from diloco_jax.protocol.syncer import state as syncer_state
from diloco_jax.protocol.syncer import tape_reader

MACHINE = 'machine'  # a machine begins
CLOSED = 'closed'  # its process has ended the tape itself
SYNCER, ISLAND = 'syncer', 'island'
Actions = tuple[a.Action, ...]


def syncer_fields(
  state: syncer_state.SyncerState,
  *,
  remembers: bool,
  lacks_export: bool = False,
) -> dict[str, Any]:
  """How a syncer begins.

  Args:
    state: of its machine.
    remembers: it came back, and has read the lines before this one.
    lacks_export: The model that those lines record has been deleted.
  """
  snapshot = state.recovering.snapshot if state.recovering else ()
  return {
    'role': SYNCER,
    'protocol_version': m.PROTOCOL_VERSION,
    'settings': serialization.to_plain(state.settings),
    'remembers': remembers,
    **({'lacks_export': True} if lacks_export else {}),
    'snapshot': [[*version, digest] for version, digest in snapshot],
    'given': {
      'incarnation': state.incarnation,
      'config_json': state.config_json,
      'has_task': state.has_task,
    },
  }


def begun_syncer(
  line: Mapping[str, Any], before: Iterable[Mapping[str, Any]]
) -> syncer_state.SyncerState:
  """The machine of such a line, after the lines before it.

  Raises:
    KeyError, TypeError, ValueError: the line or the tape is not whole.
  """
  settings = settings_of(line)
  snapshot = tuple(
    (m.Version(incarnation, merges), digest)
    for incarnation, merges, digest in line['snapshot']
  )
  memory = None
  if line['remembers']:
    memory = tape_reader.read_tape(settings, before, [x for x, _ in snapshot])
    if line.get('lacks_export'):
      memory = memory._replace(exported=None)
  return syncer_state.initial(
    settings, **line['given'], memory=memory, snapshot=snapshot or None
  )


def island_fields(
  state: island_state.IslandState,
  restored: island_state.Checkpoint | None = None,
) -> dict[str, Any]:
  """How an island begins, new or restored from a checkpoint."""
  return {
    'role': ISLAND,
    'protocol_version': m.PROTOCOL_VERSION,
    'settings': serialization.to_plain(state.settings),
    'restored': None if restored is None else serialization.to_plain(restored),
    'given': {
      'nonce': state.nonce,
      'role': state.role,
      'island': state.wanted,
      'step': state.step,
      'tokens': state.step_tokens,
      'has_inner_state': state.has_inner_state,
      'seeds_state': state.seeds_state,
      'samples_per_step': state.samples_per_step,
      'borrows': state.borrows,
      'keeps_inner_state': state.keeps_inner_state,
      **({'data': list(state.data)} if state.data else {}),
      **({'makes_start': True} if state.makes_start else {}),
      **({'state_size': list(state.state_size)} if state.state_size else {}),
      **({'sources': list(state.sources)} if state.sources else {}),
      **({'source_keys': state.source_keys} if state.source_keys else {}),
    },
  }


def begun_island(line: Mapping[str, Any]) -> island_state.IslandState:
  """The machine of such a line. Raises KeyError, TypeError, ValueError."""
  settings, given = settings_of(line), line['given']
  if 'data' in given:
    given = {**given, 'data': m.DataSet(*given['data'])}
  if 'state_size' in given:
    given = {**given, 'state_size': m.StateSize(*given['state_size'])}
  if 'sources' in given:
    key, weights = given['sources']
    given = {**given, 'sources': m.Sources(key, tuple(weights))}
  given = {**given, 'source_keys': tuple(given.get('source_keys', ()))}
  if line['restored'] is None:
    return island_state.initial(settings, **given)
  return island_state.restored(
    settings,
    serialization.checkpoint_from_plain(line['restored']),
    nonce=given['nonce'],
    samples_per_step=given['samples_per_step'],
    borrows=given['borrows'],
    data=given.get('data'),
    sources=given.get('sources'),
    source_keys=given['source_keys'],
    state_size=given.get('state_size'),
  )


def settings_of(line: Mapping[str, Any]) -> Settings:
  """Raises MalformedError."""
  return serialization.settings_from_plain(
    migrations.settings(line['settings'])
  )


def chained(before: str, event: a.Event, actions: Actions) -> str:
  """Digest of an event, of all that was decided on it, and of all before."""
  text = serialization.to_text([event, actions])
  return xxhash.xxh64_hexdigest(before.encode() + text.encode())


def event_line(
  before: str, event: a.Event, actions: Actions
) -> tuple[str, bytes | None]:
  """Returns `chained` and the encoded line of `event_fields`, in one pass.

  The line is None if the event may hold a number that JSON does not have.
  """
  text = serialization.to_text(event)
  decided = serialization.to_text(actions) if actions else '[]'
  digest = xxhash.xxh64_hexdigest(f'{before}[{text},{decided}]'.encode())
  if 'NaN' in text or 'Infinity' in text:
    return digest, None
  names = ','.join([f'"{type(x).__name__}"' for x in actions])
  line = (
    f'{{"t_s":{round(float(event.now), 6)!r},"kind":"event","event":{text},'
    f'"actions":[{names}],"digest":"{digest}"}}\n'
  )
  return digest, line.encode()


def event_fields(
  event: a.Event, actions: Actions, digest: str
) -> dict[str, Any]:
  return {
    'event': serialization.to_plain(event),
    'actions': [type(x).__name__ for x in actions],
    'digest': digest,
  }


def decisions(actions: Actions) -> list[tuple[str, dict[str, Any]]]:
  """The lines that actions leave, in their order."""
  told = []
  for action in actions:
    if isinstance(action, a.Note):
      told.append((action.kind, dict(action.fields)))
    elif isinstance(action, a.WriteTape):
      told.append((action.key.partition(':')[0], dict(action.fields)))
  return told
