"""Saves and restores the state of all islands, with or without a shared disk.

If all processes see the run directory, each writes and reads its own shards.
Otherwise the first does so for all, one tensor at a time.
"""

import functools
import pathlib
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.protocol.branch_point import Point
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus.island_data import IslandData
from diloco_jax.runs.corpus.positions import CommonPosition
from diloco_jax.runs.directory import checkpoints
from diloco_jax.runs.directory import prepare
from diloco_jax.runs.saved_models import branch_start
from diloco_jax.runs.saved_models import model_state
from diloco_jax.runs.saved_models import newest
from diloco_jax.runs.saved_models import progress
from diloco_jax.runtimes.one_program import data_position
from diloco_jax.runtimes.one_program import writing
from diloco_jax.runtimes.one_program.hosts import Hosts
from diloco_jax.runtimes.one_program.program import Carry
from diloco_jax.runtimes.one_program.program import Program
from diloco_jax.storage import arrays
from diloco_jax.storage import named
from diloco_jax.storage import parameters
from diloco_jax.storage.checkpoints import Checkpoints
from diloco_jax.storage.checkpoints import Stored
from diloco_jax.syncer import snapshots
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.jsonl import Row

_RESUMABLE = 'an intact checkpoint or model to resume from'
_RESTORE = 'restore one, or start a new run in another folder'


class Position(NamedTuple):
  """How far the islands have trained."""

  step: int
  tokens: list[int]  # Of each island.
  data: CommonPosition = CommonPosition()


def _as_stored(like: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct:
  if not jnp.issubdtype(like.dtype, jax.dtypes.prng_key):
    return like
  data = jax.eval_shape(jax.random.key_data, like)
  return jax.ShapeDtypeStruct(data.shape, data.dtype, sharding=like.sharding)


def _as_used(shapes: PyTree, leaves: list[jax.Array]) -> PyTree:
  stored = jax.tree.unflatten(jax.tree.structure(shapes), leaves)
  return jax.tree.map(named.as_leaf, shapes, stored)


class Saver:
  """The checkpoints of a program. All of its processes make the same calls."""

  def __init__(
    self, program: Program, hosts: Hosts, workdir: pathlib.Path | None
  ):
    """Takes the run directory, or None in a process that cannot see it."""
    self._program, self._hosts = program, hosts
    self._is_shared = all(hosts.gather(workdir is not None))
    self._workdir = workdir if hosts.is_first else None
    self._checkpoints: Checkpoints | None = None
    with hosts.failing_together():
      if folder := self._workdir:
        self._checkpoints = checkpoints.open_program(
          program.planned, folder, prepare.run_id(folder)
        )
    self.writer = writing.Writer(
      hosts, self._checkpoints, is_shared=self._is_shared
    )
    self.saved_step = 0  # Of the checkpoint that was last written or restored.

  @functools.cached_property
  def _data(self) -> IslandData:
    return IslandData(self._program.run, self._program.task)

  def point(self, position: Position) -> Point:
    """Returns what a branch needs to know of a position, in the first process."""
    run = self._program.run
    first = run.branch
    tokens = first.tokens + sum(position.tokens)
    described = self._data.reader.description
    return Point(
      step=position.step,
      tokens=tokens,
      merges=first.merges + (position.step - first.step) // run.sync.period,
      learning_rate=progress.learning_rate(run, position.step, tokens),
      ledger=position.data.as_ledger(
        run.island_count, described.rows if described else 0
      ),
      can_seek=self._data.borrows,
      rows_per_step=run.island_count * self._program.trainer.batch_rows,
    )

  def finish(self, position: Position) -> None:
    """Waits for the checkpoint that `start` has begun, and updates `saved_step`."""
    if self.writer.finish():
      self.saved_step = position.step

  def start(
    self, carry: Carry, position: Position, *, in_background: bool
  ) -> None:
    """Begins a checkpoint. Once it returns, a step may donate `carry`."""
    groups = {
      writing.MODEL: named.named(self._program.model(carry)),
      writing.STATE: named.named(carry),
    }
    document = position._asdict() | {'data': position.data._asdict()}
    if self._hosts.is_first:
      document[snapshots.POINT] = self.point(position).to_json()
    self.writer.start(groups, document, in_background=in_background)

  def restore(self) -> tuple[Carry, Position]:
    """Returns the newest intact state, or the first one. Raises UserError."""
    hosts, found = self._hosts, []
    with hosts.failing_together():
      if self._checkpoints is not None:
        found = [
          (str(x.path), x.document)
          for x in self._checkpoints.usable(lambda x: x)
        ]
    for path, document in hosts.share(found):
      try:
        carry = self._read(pathlib.Path(path))
      except (OSError, ValueError) as error:
        logs.tell(logs.WARNING, f'checkpoint {path} is passed over: {error}')
        continue
      self.saved_step = document['step']
      logs.tell(
        'began', f'resuming from the checkpoint of step {self.saved_step}'
      )
      return self._program.with_hyperparameters(carry), self._position(
        document['step'], document['tokens'], document.get('data')
      )
    return self._from_model()

  def _position(
    self, step: int, tokens: list[int], data: Row | None = None
  ) -> Position:
    """Returns a stored position, as it applies to today's data."""
    found = CommonPosition()
    with self._hosts.failing_together():
      if self._workdir is not None:
        found = data_position.resumed(self._program, self._workdir, step, data)
    shared = self._hosts.share(found._asdict())
    return Position(step, tokens, CommonPosition.from_json(shared))

  def _read(self, path: pathlib.Path) -> Carry:
    hosts, shapes = self._hosts, self._program.shapes
    like = named.leaves_by_name(jax.tree.map(_as_stored, shapes))
    stored: dict[str, arrays.StoredArray] = {}
    with hosts.failing_together():
      if self._is_shared or hosts.is_first:
        stored = Stored(path).open(writing.STATE)
        if {k: (x.shape, x.dtype) for k, x in stored.items()} != named.specs(
          like
        ):
          raise ValueError('it holds the state of another model or optimizer')
      if self._is_shared:
        leaves = [stored[k].place(x.sharding) for k, x in like.items()]

    def read(name: str, region: arrays.Region) -> arrays.Host:
      return stored[name].read(region)

    if not self._is_shared:
      leaves = [
        hosts.distribute(functools.partial(read, k), x) for k, x in like.items()
      ]
    return Carry(*_as_used(shapes, leaves))

  def _from_model(self) -> tuple[Carry, Position]:
    """Starts from the exported model, a branch point or the initial parameters."""
    program, hosts = self._program, self._hosts
    _, _, state_shapes = program.trainer.carry
    step = 0
    params = initial = state = data = None
    with hosts.failing_together():
      if self._workdir is not None:
        params, step = self._find_model(self._workdir)
      if self._workdir is not None and (step or program.run.init_from):
        state = model_state.read_trained(self._workdir, state_shapes)
      if self._workdir is not None and step:
        initial = program.trainer.optimizer.reference_weights()
        exported = newest.last_decisions(self._workdir).get('exported')
        if exported:
          data = exported.get('data')
        else:
          data = CommonPosition.at_branch(
            program.run.branch, program.run.island_count
          )._asdict()
    step = hosts.share(step)
    shapes = program.shapes.state.global_params
    carry = program.init(
      self._distributed(params, shapes),
      step,
      initial=self._distributed(initial, shapes),
      model_state=self._distributed(state, state_shapes),
    )
    if step and step == program.run.branch.step:
      carry = self._with_parents_momentum(carry)
    return carry, self._position(step, [0] * program.run.island_count, data)

  def _with_parents_momentum(self, carry: Carry) -> Carry:
    program = self._program
    for p, like in enumerate(program.outer_states(program.shapes)):
      values = None
      with self._hosts.failing_together():
        if self._workdir and (
          stored := branch_start.outer_state(self._workdir, p)
        ):
          values = [stored[name] for name in named.leaves_by_name(like)]
      if (state := self._distributed(values, like)) is not None:
        carry = program.with_outer_state(carry, p, state)
    return program.with_hyperparameters(carry)

  def _distributed(self, tree: PyTree, shapes: PyTree) -> PyTree:
    """Returns the first process's arrays on the mesh, or None if it has none."""
    if self._hosts.share(tree is None):
      return None
    values = list(named.named(tree).values())
    like = jax.tree.leaves(jax.tree.map(_as_stored, shapes))

    def read(k: int, region: arrays.Region) -> arrays.Host:
      return np.asarray(np.asarray(values[k])[region], like[k].dtype)

    leaves = [
      self._hosts.distribute(functools.partial(read, k), x)
      for k, x in enumerate(like)
    ]
    return _as_used(shapes, leaves)

  def _find_model(self, workdir: pathlib.Path) -> tuple[PyTree, int]:
    run, task = self._program.run, self._program.task
    if exported := newest.last_decisions(workdir).get('exported'):
      step, folder = exported['global_step'], RunDir(workdir).model
      like = jax.tree.map(
        lambda x: x.update(sharding=None),
        self._program.shapes.state.global_params,
      )
      with parameters.reporting_damage(folder, _RESUMABLE, _RESTORE):
        params = parameters.load(folder, like)
      logs.tell(
        logs.WARNING,
        f'no checkpoint is usable, so the run resumes from its model of step {step},'
        ' and the optimizer states start again',
      )
      return params, step
    if self._checkpoints is not None and self._checkpoints.numbers:
      raise UserError(
        [
          Problem(
            str(workdir), 'only damaged checkpoints', _RESUMABLE, _RESTORE
          )
        ]
      )
    if run.init_from or run.branch_from or RunDir(workdir).initial.exists():
      return assembly.first_global_params(run, task, workdir), run.branch.step
    return None, 0
