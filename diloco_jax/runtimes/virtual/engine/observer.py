"""Watching a world: a failure, a moment, and who is told of what.

A checker is a small class. What it looks at is said by the names of its
methods: `syncer_sends_broadcast(at, message)` is called for every broadcast
that the syncer sends. The verbs are

  sees   an event reaches the machine       island_sees_boundary
  gets   a message reaches the machine      syncer_gets_report
  does   an action leaves the machine       syncer_does_merge
  sends  a message leaves the machine       island_sends_contribution
  notes  a note of this kind leaves it      syncer_notes_round_closed
  writes a tape line of this kind leaves it syncer_writes_merge

`syncer_starts(at)` is called before everything of the first event of a new
syncer, and `syncer_ends(at)` after everything of each. The book-keeping
listeners come first, so that the checkers find what the event has changed.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m

CRASH, LIVENESS, CORRECTNESS = 127, 128, 129

SYNCER, ISLAND = 'syncer', 'island'
_SEND, _NOTE, _WRITE = a.Send, a.Note, a.WriteTape


class CheckFailure(AssertionError):  # noqa: N818
  """Something happened that must not. `code` is the process's exit code."""

  def __init__(self, code: int, checker: str, sentence: str):
    super().__init__(f'{checker}: {sentence}')
    self.code = code
    self.checker = checker
    self.sentence = sentence


class Moment:
  """One event of one machine, while it is looked at."""

  __slots__ = ('event', 'life', 'new', 'old', 'who', 'world')

  def __init__(
    self, world: Any, who: str, life: int, old: Any, event: Any, new: Any
  ):
    self.world = world
    self.who = who
    self.life = life
    self.old = old
    self.event = event  # None: the first actions, before any event
    self.new = new

  @property
  def now(self) -> float:
    """By the clock of this machine."""
    return self.new.now


class Checker:
  """Base of all checkers; the first line of its docstring is what it holds."""

  code = CORRECTNESS

  def fail(self, sentence: str) -> None:
    raise CheckFailure(self.code, type(self).__name__, sentence)


_Handler = Callable[[Moment, Any], None]
_Table = dict[Any, tuple[_Handler, ...]]

_EVENTS = {x.__name__: x for x in a.Event.__args__}
# The others are told by what is in them.
_ACTIONS = {
  x.__name__: x
  for x in a.Action.__args__
  if x not in (a.Send, a.Note, a.WriteTape)
}
_THINGS: Mapping[str, Mapping[str, Any] | None] = {
  'sees': _EVENTS,
  'gets': m.MESSAGES,
  'does': _ACTIONS,
  'sends': m.MESSAGES,
  'notes': None,
  'writes': None,
}


def _class_name(words: str) -> str:
  return ''.join(word.capitalize() for word in words.split('_'))


class _Tables:
  """Who is told of what, for one kind of machine."""

  def __init__(self, role: str, listeners: Iterable[Any]):
    self.sees: _Table = {}
    self.gets: _Table = {}
    self.does: _Table = {}
    self.sends: _Table = {}
    self.notes: _Table = {}
    self.writes: _Table = {}
    self.starts: tuple[Callable[[Moment], None], ...] = ()
    self.ends: tuple[Callable[[Moment], None], ...] = ()
    for listener in listeners:
      for name in dir(listener):
        who, _, what = name.partition('_')
        if who == role:
          self._add(what, getattr(listener, name))

  def _add(self, what: str, handler: _Handler) -> None:
    if what in ('starts', 'ends'):
      setattr(self, what, (*getattr(self, what), handler))
      return
    verb, _, words = what.partition('_')
    known = _THINGS[verb]
    key = words if known is None else known[_class_name(words)]
    table = getattr(self, verb)
    table[key] = (*table.get(key, ()), handler)


class Observer:
  """Base of who watches a world; what is not of interest is left out."""

  def on_react(
    self,
    world: Any,
    who: str,
    life: int,
    old: Any,
    event: Any,
    new: Any,
    actions: tuple[a.Action, ...],
  ) -> None:
    """A machine has reacted; `event` is None before its first one."""

  def on_crash(self, world: Any, who: str) -> None:
    """A process has died."""

  def on_start(self, world: Any, who: str) -> None:
    """A process was started."""


class Watch(Observer):
  """An observer that tells its listeners what they want to know."""

  def __init__(self, listeners: Iterable[Any]):
    self.listeners = tuple(listeners)
    self._syncer = _Tables(SYNCER, self.listeners)
    self._island = _Tables(ISLAND, self.listeners)
    self._life: int | None = None  # of the syncer

  def on_react(
    self,
    world: Any,
    who: str,
    life: int,
    old: Any,
    event: Any,
    new: Any,
    actions: tuple[a.Action, ...],
  ) -> None:
    at = Moment(world, who, life, old, event, new)
    tables = self._island
    if who == SYNCER:
      tables = self._syncer
      if life != self._life:
        self._life = life
        for start in tables.starts:
          start(at)
    kind = type(event)
    if kind is a.Received:
      message = event.message
      for tell in tables.gets.get(type(message), ()):
        tell(at, message)
    for tell in tables.sees.get(kind, ()):
      tell(at, event)
    for action in actions:
      kind = type(action)
      if kind is _SEND:
        message = action.message
        for tell in tables.sends.get(type(message), ()):
          tell(at, message)
      elif kind is _NOTE:
        told = tables.notes.get(action.kind)
        if told is not None:
          note = dict(action.fields)
          for tell in told:
            tell(at, note)
      elif kind is _WRITE:
        line = {'key': action.key, **dict(action.fields)}
        for tell in tables.writes.get(action.key.partition(':')[0], ()):
          tell(at, line)
      else:
        for tell in tables.does.get(kind, ()):
          tell(at, action)
    for end in tables.ends:
      end(at)

  def on_crash(self, world: Any, who: str) -> None:
    for listener in self.listeners:
      told = getattr(listener, 'crashed', None)
      if told is not None:
        told(world, who)
