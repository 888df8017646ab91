"""Numeric mode: real arrays, merges, codecs and adoptions, on a toy model.

Islands keep their anchors and the syncer its Θ in the classes of production;
only the inner step is a toy: step s of life l adds an increment that follows
from l and s alone. So it is known what every array must hold.
"""

import functools
import random
from typing import Any

import jax
import numpy as np
import optax

from diloco_jax import algorithm as A
from diloco_jax.algorithm import compress
from diloco_jax.protocol import actions as a
from diloco_jax.protocol import messages as m
from diloco_jax.protocol import settings as settings_lib
from diloco_jax.protocol.syncer.state import Round
from diloco_jax.pytrees import PyTree
from diloco_jax.runtimes.virtual.engine import array_backend
from diloco_jax.runtimes.virtual.engine.observer import Checker
from diloco_jax.runtimes.virtual.engine.observer import Observer
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.simulation import swarm
from diloco_jax.simulation.checks import residuals
from diloco_jax.simulation.checks.coverage import Tally
from diloco_jax.simulation.checks.step_history import Books
from diloco_jax.syncer.store import Store
from diloco_jax.transport import base as transport

SHAPES = {
  'embed': (4, 3), 'first': (3, 5), 'bias': (5,), 'second': (5, 2),
  'scale': (2,), 'head': (7,),
}  # fmt: skip
FRAGMENTS = (1, 2, 3, 6)
TOKENS = 100  # in a batch
# f32 sums of some hundred increments, added and subtracted in another order.
TOLERANCE = {'f32': 1e-4, 'bf16': 0.02}
SPARSE = compress.topk_codec(1024, 2)
ULP = 1e-6  # some units in the last place of f32


def start_params() -> dict[str, np.ndarray]:
  rng = np.random.default_rng(0)
  return {
    name: rng.normal(size=shape).astype(np.float32)
    for name, shape in SHAPES.items()
  }


@functools.cache
def directions() -> dict[str, np.ndarray]:
  """Into which steps go: one array for each tensor."""
  rng = np.random.default_rng(1)
  return {
    name: rng.uniform(0.5, 1.5, size=shape).astype(np.float32)
    for name, shape in SHAPES.items()
  }


def increment(life: int, step: int) -> float:
  """How far step `step` of a process goes along the directions."""
  return ((7 * life + 13 * step) % 11 - 4) * 0.01


@functools.cache
def step_norm_max() -> float:
  """No step of any process moves the parameters further than this."""
  furthest = max(abs(increment(0, step)) for step in range(11))
  length = np.sqrt(sum(np.sum(x * x) for x in directions().values()))
  return float(furthest * length)


class ToyTrainer:
  """The inner training of one process."""

  batch = 4

  def __init__(self, life: int):
    self._life = life
    self.extra: dict[str, Any] = {'moments': np.zeros(3, np.float32)}

  def put(self, params: Any) -> Any:
    return jax.tree.map(np.array, params)

  def turn_to(self, samples: m.SampleRange) -> None:
    pass

  def begin(self, start: m.Start) -> None:
    pass

  def inherit(self, extra: dict[str, PyTree]) -> None:
    self.extra = extra

  def inherit_model_state(self, state: PyTree) -> None:
    self.extra['state'] = state

  def follow(self, progress: m.Progress) -> None:
    pass

  def step(self, params: Any, step: int) -> tuple[Any, int, float | None]:
    by = np.float32(increment(self._life, step))
    moved = {
      name: np.asarray(x) + by * directions()[name]
      for name, x in params.items()
    }
    return moved, TOKENS, None


def draw(seed: int) -> Scenario:
  """As the timing seed, for the toy model and fewer islands."""
  # Regression tests name numeric seeds, whose scenarios must not change.
  scenario = swarm.draw(seed, default_share=0.0)
  rng = random.Random(f'numeric/{seed}')
  count = rng.choice(FRAGMENTS)
  old = scenario.settings
  if old.data_parallel:  # Its preset always has one fragment.
    count = 1
  stride = min(old.stride, 3)
  period = stride * count
  islands = min(old.islands, 4)
  part = partition(count)
  overlap = old.overlap
  if old.mode != settings_lib.FREE:
    overlap = min(overlap, period - 1)
  return swarm.resized(
    scenario,
    islands=islands,
    sizes=part.sizes,
    fingerprint=part.fingerprint,
    period=period,
    overlap=overlap,
    quorum=min(old.quorum, islands),
    steps=max(200 // islands, 6 * period),
  )


@functools.cache
def partition(fragments: int) -> A.Partition:
  return A.partition(
    {
      name: jax.ShapeDtypeStruct(shape, np.float32)
      for name, shape in SHAPES.items()
    },
    fragments,
  )


@functools.cache
def _merges(fragments: int, rule: str) -> tuple[Any, tuple[Any, ...]]:
  """One optimizer and one compilation for all seeds of a kind."""
  # The schedule is constant; `ValuesAreTrue` checks its position.
  schedule = optax.scale_by_schedule(optax.constant_schedule(1.0))
  tx = A.counted(optax.chain(A.outer_optimizer(0.7, 0.5), schedule))
  part = partition(fragments)
  made = A.make_merge(tx, dict(part.is_embedding), rule=rule)
  return tx, (made,) * fragments


class ToyContents(array_backend.Contents):
  """Arrays of the toy model for a whole world."""

  def __init__(self, scenario: Scenario, sparse: bool | None = False):
    """`sparse` chooses SparseLoCo's codecs; with None, the seed does."""
    rng = random.Random(f'codecs/{scenario.seed}')
    fragments = scenario.settings.fragments
    rule = rng.choice(['mean', 'rda'])
    tx, merges = _merges(fragments, rule)
    # What a coarser codec loses of the work of many steps comes with the
    # next contribution, and would hide the work of a few.
    upload = rng.choice(['f32', 'bf16'])
    download = rng.choice(['f32', 'bf16', 'int4'])
    if sparse is None:
      sparse = rng.random() < 0.25
    sparse = sparse and scenario.settings.adopt != settings_lib.BLEND
    super().__init__(
      partition(fragments),
      adopt=scenario.settings.adopt,
      alpha=0.5,
      upload=SPARSE if sparse else upload,
      download=compress.topk_codec(4096, 4) if sparse else download,
      error_feedback=sparse,
      error_decay=rng.choice([1.0, 0.9]),
      tx=tx,
      rule=rule,
      merges=merges,
      islands=4,
      start=start_params,
    )

  def trainer(self, index: int, life: int) -> ToyTrainer:
    del index
    return ToyTrainer(life)


class ValuesAreTrue(Observer, Checker):
  """An observer: Δ is the sum of the steps that the books say are in it.

  Holds for rebase and overwrite. Blending keeps a share of what was merged, of
  which nobody keeps account. The outer schedule's count must always be the
  number of merges in the fragment's version.
  """

  def __init__(self, contents: ToyContents, books: Books, adopt: str):
    self._contents = contents
    self._books = books
    self._adopt = adopt
    self._residuals = residuals.Residuals(
      contents.error_decay, rebases=adopt == settings_lib.REBASE
    )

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
    del life
    if self._contents.error_feedback:
      self._residuals.observe(new, actions)
    if isinstance(event, a.Inspected):
      self._is_judged_well(world, old, event, actions)
    if isinstance(event, a.Merged):
      merged = old.rounds[event.round]
      self._check_schedule(world.syncer.contents.store, merged)
    if not isinstance(event, a.Encoded) or self._adopt == settings_lib.BLEND:
      return
    key = new.island, new.incarnation, event.fragment, event.capture.number
    given = self._books.given.get(key)
    encoded = self._contents.encoded.pop((who, event.capture, event.fragment))
    if given is None:
      return
    total = sum(
      increment(self._books.lives[number].life, step)
      for number, after, upto in given.spans
      for step in range(after + 1, upto + 1)
    )
    if self._contents.error_feedback:
      self._compare_with_residual(who, new.island, event, encoded, total)
    else:
      self._compare(who, event.fragment, encoded, total)

  def _compare_with_residual(
    self,
    who: str,
    island: int,
    event: a.Encoded,
    encoded: tuple[transport.Payload, float],
    total: float,
  ) -> None:
    """What is sent and left over is the steps plus the previous residual."""
    (payload, largest), p = encoded, event.fragment
    specs = self._contents.partition.specs(p)
    sent = A.decode(A.from_buffers(specs, SPARSE, payload.buffers))
    steps = {name: -total * directions()[name] for name in specs}
    made = residuals.Contribution(
      sent=jax.device_get(sent),
      residual=self._contents.residuals.pop((who, event.capture, p)),
      tolerance={
        name: TOLERANCE['f32'] * (1.0 + np.abs(x)) + ULP * largest
        for name, x in steps.items()
      },
    )
    key = island, event.capture
    if problem := self._residuals.problem(p, key, steps, made):
      self.fail(f'{who} {problem}')

  def _check_schedule(self, store: Store, merged: Round) -> None:
    assert merged.version is not None
    count = optax.tree.get(store.copies()[merged.fragment].outer, 'count')
    if count != merged.version.merges:
      self.fail(
        f'the outer schedule of fragment {merged.fragment} is at {count} after '
        f'{merged.version.merges} merges'
      )

  def _is_judged_well(
    self,
    world: Any,
    old: Any,
    event: a.Inspected,
    actions: tuple[a.Action, ...],
  ) -> None:
    """No island is refused for the size of work that it has really done."""
    refused = any(
      isinstance(x, a.Send)
      and isinstance(x.message, m.Refused)
      and x.message.reason == 'outlier'
      for x in actions
    )
    if not refused:
      return
    members = old.rounds[event.round].members
    contribution = next(
      x.contribution for x in members if x.island == event.island
    )
    if event.norm > contribution.c_steps * step_norm_max():
      return  # a blend keeps a part of the way to a Θ that is far off
    value = world.syncer.values[contribution.payload]
    if isinstance(value, transport.Payload):  # as the island encoded it
      self.fail(
        f'island {event.island} is refused as an outlier for the work of '
        f'{contribution.c_steps} steps'
      )

  def _compare(
    self,
    who: str,
    fragment: int,
    encoded: tuple[transport.Payload, float],
    total: float,
  ) -> None:
    payload, largest = encoded
    part = self._contents.partition
    delta = A.decode(
      A.from_buffers(part.specs(fragment), payload.kind, payload.buffers)
    )
    # Keys are paths of the parameters; the toy's are one level deep.
    for name, got in delta.items():
      want = -total * directions()[name]
      # Δ is a difference of values as large as these: an outlier that came
      # before there were norms to compare it with makes them large.
      bound = TOLERANCE[payload.kind] * (1.0 + np.abs(want)) + ULP * largest
      if not np.all(np.abs(np.asarray(got) - want) <= bound):
        self.fail(
          f'{who} gives {float(np.ravel(got)[0]):.5f} of fragment {fragment}; '
          f'its steps make {float(np.ravel(want)[0]):.5f}'
        )


def run_seed(
  seed: int,
  tally: Tally | None = None,
  *,
  observers: tuple[Any, ...] = (),
  sparse: bool | None = None,
) -> swarm.Outcome:
  """The scenario of a seed, with arrays."""
  scenario = draw(seed)
  contents = ToyContents(scenario, sparse)
  return swarm.run(
    scenario,
    tally,
    contents=contents,
    observers=observers,
    watch=lambda books: ValuesAreTrue(contents, books, scenario.settings.adopt),
  )
