"""A process in virtual time: one machine, its clock, its life and its death.

A host performs what its machine asks for, as the drivers do in real time.
Work that takes time is scheduled; it is done only if the process still lives,
and later if it stands still.
"""

from collections.abc import Callable, Mapping
import functools
import operator
from typing import Any, Protocol

from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.settings import Settings
from diloco_jax.runtimes.virtual.engine import disk as disk_lib
from diloco_jax.runtimes.virtual.engine.kernel import Kernel
from diloco_jax.runtimes.virtual.engine.network import Network
from diloco_jax.runtimes.virtual.engine.scenario import Scenario

React = Callable[[Any, a.Event], tuple[Any, tuple[a.Action, ...]]]
ALIVE = -1  # no crash is due


class Clock:
  """A machine's own clock, which may run at another speed than the world's."""

  def __init__(self, kernel: Kernel, reads: float):
    self._kernel = kernel
    self._at, self._reads, self.rate = kernel.now, reads, 1.0

  def now(self) -> float:
    return self._reads + (self._kernel.now - self._at) * self.rate

  def set_rate(self, rate: float) -> None:
    self._reads, self._at, self.rate = self.now(), self._kernel.now, rate


@functools.cache
def _fields(cls: type) -> tuple[Callable[[m.Message], tuple[Any, ...]], int]:
  """Returns a getter of a message's fields, and the position of its `payload`."""
  return operator.attrgetter(*cls.__slots__), cls.__slots__.index('payload')


class Environment(Protocol):
  """What a host uses of the world that it runs in."""

  scenario: Scenario
  settings: Settings
  kernel: Kernel
  network: Network
  tape: disk_lib.TapeFile
  snapshot: disk_lib.Snapshot | None
  checkpoints: dict[int, Any]  # The newest `island_host.Saved` of each island.
  syncer: 'Host'
  islands: Mapping[int, 'Host']
  finished: bool

  def delay(self, mean: float) -> float: ...
  def disk(self, index: int) -> disk_lib.Disk: ...
  def is_undisturbed(self, index: int, until: float) -> bool: ...
  def fault(self, kind: str) -> None: ...
  def crashed(self, host: 'Host') -> None: ...
  def crash_island(self, host: 'Host') -> None: ...
  def crash_syncer(self, keep: int | None = None) -> None: ...
  def on_stopped(self, host: 'Host') -> None: ...
  def watched(
    self, host: 'Host', old: object, event: a.Event | None, new: object,
    actions: tuple[a.Action, ...],
  ) -> None: ...  # fmt: skip


class Host:
  """Base of the syncer's and the islands' hosts."""

  def __init__(
    self, world: Environment, who: str, life: int, clock: Clock, react: React,
    check: Callable[[Any, Any], None],
  ):  # fmt: skip
    self.world = world
    self.kernel = world.kernel
    self.who = who
    self.life = life
    self.clock = clock
    self.now = clock.now
    self.alive = True
    self.state: Any
    self.values: dict[int, Any] = {}  # by handle
    self.crash_in = ALIVE  # actions from now
    self.crash: Callable[[], None] = self.end
    self._react = react
    self._check = check
    self._handles = 0
    self._timers: dict[str, float] = {}
    self._stands_until = 0.0
    self._backlog: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
    self.perform: dict[type, Callable[[Any], None]] = {
      a.SetTimer: self._set_timer,
      a.Release: self._release,
    }

  # Time.

  def after(
    self, delay: float, work: Callable[..., object], *args: Any
  ) -> None:
    """Do it then, if this process is still there."""
    self.kernel.at(self.kernel.now + delay, self.do, work, *args)

  def do(self, work: Callable[..., object], *args: Any) -> None:
    if not self.alive:
      return
    if self.kernel.now < self._stands_until:
      self._backlog.append((work, args))
    else:
      work(*args)

  def pause(self, until: float) -> None:
    """Stand still; what comes meanwhile is dealt with afterwards, in order."""
    self._stands_until = max(self._stands_until, until)
    self.kernel.at(until, self._resume)

  @property
  def stands(self) -> bool:
    return self.kernel.now < self._stands_until

  def _resume(self) -> None:
    if self.stands or not self.alive:
      return
    backlog, self._backlog = self._backlog, []
    for work, args in backlog:
      self.do(work, *args)

  def _set_timer(self, action: a.SetTimer) -> None:
    self._timers[action.name] = action.at
    delay = (action.at - self.now()) / self.clock.rate
    self.after(delay, self._fire, action)

  def _fire(self, action: a.SetTimer) -> None:
    if self._timers.get(action.name) != action.at:
      return
    now = self.now()
    early = action.at - now
    if early > 1e-9:  # the clock has slowed down since
      self.after(early / self.clock.rate, self._fire, action)
      return
    del self._timers[action.name]
    self.feed(a.TimerFired(max(now, action.at), action.name))

  # Payloads.

  def take(self, message: m.Message, value: Any) -> m.Message:
    """A message as it arrives: what it carries has a handle of this process."""
    if value is None:
      return message
    cls = type(message)
    get_fields, position = _fields(cls)
    fields = list(get_fields(message))  # `dataclasses.replace` is far slower.
    fields[position] = self.keep(value)
    return cls(*fields)

  def keep(self, value: Any) -> int:
    self._handles += 1
    self.values[self._handles] = value
    return self._handles

  def _release(self, action: a.Release) -> None:
    del self.values[action.handle]

  # The machine.

  def feed(self, event: a.Event) -> tuple[a.Action, ...]:
    """React, check, be watched, perform; the process may die on the way."""
    old = self.state
    new, actions = self._react(old, event)
    self._check(old, new)
    self.state = new
    self.world.watched(self, old, event, new, actions)
    if actions:
      self.perform_all(actions)
    return actions

  def perform_all(self, actions: tuple[a.Action, ...]) -> None:
    perform = self.perform
    for action in actions:
      if self.crash_in != ALIVE and not self._survives():
        return
      perform[type(action)](action)

  def _survives(self) -> bool:
    """Count down to a crash between two actions."""
    if not self.alive:
      return False
    if self.crash_in == 0:
      self.crash_in = ALIVE
      self.crash()
      return False
    self.crash_in -= 1
    return True

  def end(self) -> None:
    """Dead from here on, also in the middle of its actions."""
    self.alive = False
    self.crash_in = 0
