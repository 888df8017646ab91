"""Calls the user's callback, which can look at a run but never change it."""

import collections
from collections.abc import Callable, Mapping, Sequence
import functools
import queue
import threading
from typing import NamedTuple

import jax
import numpy as np

from diloco_jax import signatures
from diloco_jax.algorithm.outer_state import CountedState
from diloco_jax.config.schema import RunConfig
from diloco_jax.config.user_code import CALLBACK
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.host import inherited
from diloco_jax.host import placing
from diloco_jax.protocol import actions as a
from diloco_jax.protocol.settings import LOCK_STEP
from diloco_jax.protocol.syncer.state import SyncerState
from diloco_jax.pytrees import PyTree
from diloco_jax.syncer.store import Store
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import scalars
from diloco_jax.training import frozen

_METHODS = {
  'on_merge': ('merge',),
  'on_evaluation': ('step', 'params', 'state'),
}
_RESERVED = ('tokens', 'capped', 'sample_loss', 'loss_reference')
_NAMES_MAX = 200  # Of one evaluation, because an island's row has a limit.
# The merges that wait for a real syncer's callback. One always may.
_WAITING_MAX = 64
_WAITING_BYTES = 1 << 30
_UNREAD = '_outer_state'  # The attribute of a `Merge` that holds the run's own.


class _Fields(NamedTuple):
  step: int
  fragment: int
  islands: list[int]
  weights: np.ndarray
  deltas: list[dict[str, np.ndarray]]
  params: dict[str, np.ndarray]


class Merge(_Fields):
  """The argument of `on_merge`. Its arrays are NumPy copies.

  Attributes:
    step: The global step.
    fragment: The number of the merged fragment.
    islands: The index of each island that has contributed.
    weights: Their weights, scaled to a maximum of 1.
    deltas: Their decoded messages, each as a dictionary from paths to arrays.
    params: The fragment's new global value.
    staleness: Each island's merges of the fragment since its anchor.
    scale: The factor of the merged update, for staleness and unequal islands.
    outer_state: The fragment's new state of the outer optimizer. It is copied when
      it is first read, which must be during the call.
  """

  # These are no part of the tuple, which unpacks into six values.
  staleness: Sequence[int] = ()
  scale: float = 1.0

  @functools.cached_property
  def outer_state(self) -> PyTree:
    if _UNREAD not in vars(self):
      raise RuntimeError('outer_state must first be read during on_merge')
    state = vars(self)[_UNREAD]
    while isinstance(state, CountedState):
      state = state.inner
    return _copied(state)


def _copied(tree: PyTree) -> PyTree:
  def copy(x: PyTree) -> PyTree:
    if isinstance(x, jax.Array):
      if not (x.is_fully_addressable or x.is_fully_replicated):
        return None
      if jax.numpy.issubdtype(x.dtype, jax.dtypes.prng_key):
        return x
    return np.array(x)

  return jax.tree.map(copy, tree)


def merge_of(
  step: int,
  fragment: int,
  inputs: Sequence[tuple[int, float, PyTree]],
  params: PyTree,
  outer_state: PyTree,
) -> Merge:
  """Returns the merge of these islands, weights and pseudo-gradients."""
  given = [x for x in inputs if x[1] > 0]
  weights = np.array([weight for _, weight, _ in given], np.float64)
  merge = Merge(
    step=step,
    fragment=fragment,
    islands=[island for island, _, _ in given],
    weights=(weights / weights.max(initial=0)).astype(np.float32),
    deltas=[_copied(delta) for _, _, delta in given],
    params=_copied(params),
  )
  merge.staleness = [0] * len(given)
  vars(merge)[_UNREAD] = outer_state
  return merge


def deferred_merge(
  state: SyncerState,
  store: Store,
  action: a.Merge,
  deltas: Sequence[PyTree],
  outer_state: PyTree,
) -> Callable[[], Merge]:
  """Takes views of a syncer's merge. Any thread can then decode and copy them."""
  p = action.fragment
  params = store.value(p)
  settings, step = state.settings, state.global_step
  fragment = p * settings.shards + settings.shard
  if settings.mode == LOCK_STEP:  # The global step follows once it is logged.
    slot = getattr(state.rounds.get(action.round), 'slot', -1)
    due = settings.first_step + settings.first_stride + slot * settings.stride
    step = step if slot < 0 else due

  def make() -> Merge:
    pairs = zip(action.inputs, deltas, strict=True)
    merge = merge_of(
      step,
      fragment,
      [(x.island, x.weight, store.tensors(p, y)) for x, y in pairs],
      params,
      outer_state,
    )
    merge.staleness = [
      x.staleness for x in action.origins if x.island in merge.islands
    ]
    merge.scale = action.scale
    return merge

  return make


def load(run: RunConfig) -> dict[str, Callable[..., PyTree]]:
  """Returns the methods of the run's callback by name. Raises UserError."""
  if not (value := run.metrics.callback):
    return {}
  with extensions.blamed(CALLBACK, value):
    made = extensions.load(CALLBACK, value)(run)
  found = {k: x for k in _METHODS if (x := getattr(made, k, None)) is not None}
  got = '' if found else f'a {type(made).__name__} with neither method'
  for name, method in found.items():
    try:
      signatures.of(method).bind(*_METHODS[name])
    except TypeError as e:
      got = f'another {name}: {e}'
  if got:
    expected = 'on_merge(merge) or on_evaluation(step, params, state)'
    raise UserError([Problem(f'{CALLBACK}={value}', got, expected, '')])
  return found


class Callback:
  """The run's callback, if it has one. Each kind of failure warns once."""

  def __init__(self, run: RunConfig) -> None:
    self._warned: set[str] = set()
    self._methods = {}
    try:
      self._methods = load(run)
    except UserError as error:
      self._warn('load', f'is left out in this process: {error}')
    self.wants_merges = 'on_merge' in self._methods
    self.wants_evaluations = 'on_evaluation' in self._methods

  def _warn(self, kind: str, text: str) -> None:
    if kind not in self._warned:
      self._warned.add(kind)
      logs.tell(logs.WARNING, f'the callback {text}')

  def _numbers(
    self, name: str, arguments: Callable[[], PyTree]
  ) -> dict[str, float]:
    if name not in self._methods:
      return {}
    try:
      result = self._methods[name](*arguments())
      if result is not None and not isinstance(result, Mapping):
        raise TypeError(
          f'it returned a {type(result).__name__}, not a dictionary'
        )
      values = {str(k): np.asarray(x) for k, x in (result or {}).items()}
    except (Exception, SystemExit) as error:
      self._warn(
        name,
        f'has failed in {name}, and the run goes on: {extensions.describe_error(error)}',
      )
      return {}
    numbers = {
      k: float(x)
      for k, x in values.items()
      if not x.ndim and np.can_cast(x.dtype, float)
    }
    if others := sorted(values.keys() - numbers.keys()):
      self._warn(
        'numbers',
        f'returns {others[0]!r}, which is no number and is not logged',
      )
    return numbers

  def on_merge(self, merge: Callable[[], Merge]) -> dict[str, float]:
    """Returns the fields of a syncer's row."""
    made: list[Merge] = []

    def arguments() -> list[Merge]:
      made.append(merge())
      return made

    numbers = self._numbers('on_merge', arguments)
    for x in made:  # The callback may keep it, but the state is the run's.
      vars(x).pop(_UNREAD, None)
    return {scalars.MERGE + k: x for k, x in numbers.items()}

  def on_evaluation(
    self,
    measured: dict[str, float],
    step: int,
    params: PyTree,
    fixed: PyTree,
    state: PyTree,
  ) -> dict[str, float]:
    """Returns an evaluation with the callback's numbers. `fixed` is the frozen part."""
    numbers = self._numbers(
      'on_evaluation',
      lambda: (step, *_copied((frozen.join(params, fixed), state))),
    )
    if len(numbers) > _NAMES_MAX:
      self._warn(
        'names',
        f'returns more than {_NAMES_MAX} numbers for an evaluation; the rest is not logged',
      )
    taken = {*measured, *_RESERVED}
    own = list(numbers.items())[:_NAMES_MAX]
    return measured | {f'callback_{k}' if k in taken else k: x for k, x in own}


class Background:
  """Reports a real syncer's merges from a thread, and drops those that must wait.

  Attributes:
    rows: The results that the syncer has not logged yet.
    unreported: The number of merges that were dropped.
  """

  def __init__(self, callback: Callback, merge_bytes: int) -> None:
    self.rows: collections.deque[dict[str, float]] = collections.deque()
    self.unreported = 0
    self._callback = callback
    self._merge_bytes = merge_bytes
    self._waiting: queue.Queue[Callable[[], Merge] | None] = queue.Queue()
    self._is_closed = False
    self._thread = threading.Thread(
      target=inherited.bound(self._work), name='callback', daemon=True
    )
    self._thread.start()

  def offer(self, merge: Callable[[], Merge], state_bytes: int = 0) -> None:
    """Queues a merge with an outer state of this size if it fits. It never waits."""
    fitting = _WAITING_BYTES // max(1, self._merge_bytes + state_bytes)
    if self._waiting.qsize() < max(1, min(_WAITING_MAX, fitting)):
      self._waiting.put(merge)
    else:
      self._drop(1)

  def _drop(self, count: int) -> None:
    if count and not self.unreported:
      text = 'the callback is slower than the merges, so some go unreported'
      logs.tell(
        logs.WARNING, f'{text}; the summary counts them as {scalars.UNREPORTED}'
      )
    self.unreported += count

  def _work(self) -> None:
    for merge in iter(self._waiting.get, None):
      if self._is_closed:
        return
      with placing.on_host():
        if row := self._callback.on_merge(merge):
          self.rows.append(row)
      self._waiting.task_done()

  def close(self, timeout_s: float) -> None:
    """Waits a while for the queued merges, and counts the rest as unreported."""
    self._waiting.put(None)
    self._thread.join(timeout_s)
    self._is_closed = True
    self._drop(self._waiting.unfinished_tasks - 1)
