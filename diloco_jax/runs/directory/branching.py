"""Copies a parent's saved state into the directory of a new branch."""

from collections.abc import Iterator
import json
import pathlib
import shutil

import jax

from diloco_jax.algorithm import contributions
from diloco_jax.algorithm import outer_layout
from diloco_jax.config import model_record
from diloco_jax.config import resume
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config.parent import Parent
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import provenance
from diloco_jax.data.options import SOURCE_SETTINGS
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import deferred
from diloco_jax.protocol import branch_point
from diloco_jax.protocol import sample_ranges
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus.island_data import IslandData
from diloco_jax.runs.directory import learning_rates
from diloco_jax.runs.method import methods
from diloco_jax.runs.saved_models import branch_start
from diloco_jax.runs.saved_models import milestones
from diloco_jax.runs.saved_models import model_state
from diloco_jax.runs.saved_models import saved_states
from diloco_jax.runs.saved_models import tensor_list
from diloco_jax.storage import described
from diloco_jax.storage import parameters
from diloco_jax.tasks.base import Task
from diloco_jax.tasks.parameters_only import ParametersOnly
from diloco_jax.telemetry import logs

# An advertised run records its own certificate under the last two.
_UNLISTED = (
  *resume.BOOKKEEPING, 'branch_from', 'launch.transport.tls_cert',
  'launch.transport.tls_key',
)  # fmt: skip


def is_new(run: RunConfig, workdir: pathlib.Path) -> bool:
  """Returns whether this is a branch that has not copied its parent's state yet."""
  return bool(run.branch_from) and not RunDir(workdir).config.exists()


def model_folder(run: RunConfig, workdir: pathlib.Path) -> pathlib.Path:
  """Returns the run directory that describes the model of a run that starts."""
  return (
    Parent.of(run.branch_from).folder() if is_new(run, workdir) else workdir
  )


def _data_of(run: RunConfig) -> list[object]:
  """Returns the settings that select a run's data."""
  return [run.data_source, *(getattr(run.data, x, '') for x in SOURCE_SETTINGS)]


class Start:
  """The state that a branch starts from, in the memory of this process.

  It is read before the data is prepared, because a running parent soon replaces
  its checkpoints.
  """

  def __init__(
    self, planned: assembly.Layout, task: Task, workdir: pathlib.Path
  ):
    """Reads and checks the parent's state, and reports what differs.

    Raises:
      UserError: The state or the branch's settings cannot be used.
    """
    self._run = run = planned.run
    source = Parent.of(run.branch_from)
    where = f'branch_from={source}'
    self.parent_folder = folder = source.folder(with_state=True)
    self._parent = serialization.load(folder)
    _check_place(folder, workdir)
    _check_budget(run)
    if run.data.skip_steps:
      _check_seeking(task)
    step = source.step if isinstance(source.step, str) else run.branch.step
    self._saved = saved_states.find(folder, step, where)
    self._lost: list[str] = []
    with branch_start.reading(where):
      self._point = saved_states.point_of(self._saved)
      self._read(planned, task)
    self._tell(task)

  def _read(self, planned: assembly.Layout, task: Task) -> None:
    shapes = assembly.param_shapes(task, self._run.seed)
    try:
      old = assembly.layout(self._parent, shapes).partition
    except UserError as e:
      raise ValueError('the parent has other parameters') from e
    like = tensor_list.in_float32(shapes)
    arrays = saved_states.read(self.parent_folder, self._saved, old, like)
    self._params = arrays.params
    if arrays.other_steps:
      steps = ', '.join(map(str, arrays.other_steps))
      self._lost.append(
        f'one step for all syncer shards, since others saved at step {steps}'
      )
    wanted = _outer_shapes(planned, task)
    rows = 0 if planned.run.is_one_program else planned.run.island_rows
    for name, x in (arrays.outer or {}).items():
      if name in wanted and contributions.has_fewer_rows(
        x.shape, wanted[name].shape, rows
      ):
        # The syncer adds rows.
        wanted[name] = wanted[name].update(shape=x.shape)
    self._outer = outer_layout.moved(
      arrays.outer or {}, old, planned.partition, wanted
    )
    if self._outer is None:
      reason = (
        'is that of another optimizer' if arrays.outer else 'was not saved'
      )
      self._lost.append(f"the outer optimizer's state, which {reason}")
    self._model_state = arrays.model_state
    if not self._model_state:
      self._model_state = model_state.trained_values(self.parent_folder)
      is_last = (
        self._saved.step == saved_states.listed(self.parent_folder)[-1].step
      )
      if self._model_state and not is_last:
        self._lost.append(
          "the model state of that step, so the parent's newest is used"
        )

  def write(self, workdir: pathlib.Path) -> None:
    """Fills the locked directory, replacing what an interrupted start has left."""
    own = RunDir(workdir)
    theirs = RunDir(self.parent_folder)
    own.branch.mkdir(exist_ok=True)
    # It marks the other files as the branch's, also in a bucket.
    own.branch_source.write_text(self._run.branch_from, 'utf-8', 'replace')
    for path in (own.branch_outer, own.island_state):
      deferred.delete(path)
    for source, target in (
      (theirs.provenance, own.provenance),
      (theirs.frozen, own.frozen),
      (theirs.initial, own.initial),
    ):
      deferred.delete(target)
      if source.exists():
        _copy(source, target)
    deferred.delete(own.own_task)
    deferred.delete(own.work)
    own.provenance.mkdir(exist_ok=True)
    model_record.extend(workdir, model_record.read(self.parent_folder))
    if _data_of(self._run) != _data_of(self._parent):
      provenance.forget_fingerprint(own.provenance)  # The change is intended.
    parameters.save(own.branch_model, self._params)
    if self._outer:
      described.save(own.branch_outer, self._outer)
    if self._model_state:
      model_state.start_with(workdir, self._model_state)
    self._params = self._outer = None

  def _tell(self, task: Task) -> None:
    run = self._run
    point = run.branch
    location = Parent.of(run.branch_from).location
    logs.remark(
      'branch',
      f'branching from the {self._saved.kind} of {location} at global step {point.step}',
    )
    old = schema.to_flat(self._parent)
    differing = [
      f'{path} from {json.dumps(old.get(path))} to {json.dumps(x)}'
      for path, x in schema.to_flat(run).items()
      if x != old.get(path) and path not in _UNLISTED
      if not path.startswith('migrated.')
    ]
    logs.remark(
      'branch', f'changed from the parent: {", ".join(differing) or "nothing"}'
    )
    learning_rates.tell_of_branch(run, self._parent, task)
    lost = [
      "the inner optimizers' moments, so islands start with a short warm-up"
    ]
    logs.remark(
      'branch', f'not carried over: {"; ".join([*lost, *self._lost])}'
    )
    for text in self._data_warnings(task):
      logs.tell(logs.WARNING, text)

  def _data_warnings(self, task: Task) -> Iterator[str]:
    run, parent = self._run, self._parent
    if self._point is None:
      yield (
        f'an older version saved this {self._saved.kind}, which supplies only its weights and step. The'
        ' data is read from its start, and tokens count from zero'
      )
      return
    ledger = self._point.ledger
    divisions = [x for x in ledger.divisions.values() if x.rows and x.pool]
    has_other_rows = branch_start.changes_rows(run, parent)
    if divisions:
      has_keys = bool(branch_point.positions(ledger))
      is_changed = run.data_source != parent.data_source or run.is_one_program
      is_undivided = not IslandData(run, task).is_divided
      if has_other_rows or (is_changed and not has_keys) or is_undivided:
        read = sum(min(x.rows, sample_ranges.spent(x.pool)) for x in divisions)
        share = read / sum(x.rows for x in divisions)
        cause = (
          'another data.sequence' if has_other_rows else 'this task and data'
        )
        yield (
          f'with {cause}, the order of the data starts again. Expect {share:.0%} of the'
          " parent's sources to repeat text that it has trained on"
        )
    elif read := sample_ranges.spent(ledger.pool):
      shards = run.island_count if run.is_one_program else run.lanes
      is_resharded = (
        shards != branch_point.lanes_of(ledger) and not self._point.can_seek
      )
      if has_other_rows or is_resharded:
        yield (
          'the task does not declare its data, and gets other shards or rows than in the parent. If that changes'
          f' its order, the expected share of repeats is {read:,} divided by its number of rows'
        )


def _copy(source: pathlib.Path, target: pathlib.Path) -> None:
  """A bucket's mirror uploads a folder of arrays once, so it must appear whole."""
  partial = target.with_name(f'{target.name}.partial')
  shutil.rmtree(partial, ignore_errors=True)
  shutil.copytree(source, partial, copy_function=shutil.copyfile)
  partial.chmod(0o755)  # The parent may be read-only.
  partial.rename(target)


def _outer_shapes(
  planned: assembly.Layout, task: Task
) -> dict[str, jax.ShapeDtypeStruct]:
  tx = methods.outer_optimizer(planned.run, task)
  specs = [
    planned.partition.specs(p) for p in range(len(planned.partition.sizes))
  ]
  shapes: dict[str, jax.ShapeDtypeStruct] = jax.eval_shape(
    lambda x: milestones.outer_by_name(enumerate(map(tx.init, x))), specs
  )
  return shapes


def _check_place(parent: pathlib.Path, workdir: pathlib.Path) -> None:
  if workdir.resolve().is_relative_to(parent.resolve()):
    got = "a folder within the parent's, which a branch never changes"
    raise UserError([Problem(f'--workdir={workdir}', got, 'one beside it', '')])


def _check_budget(run: RunConfig) -> None:
  point = run.branch
  fix = "budgets count from the parent's start"
  if 0 <= run.sync.token_budget <= point.tokens:
    expected = f'more than the {point.tokens} tokens at the branch point'
    raise UserError(
      [Problem('sync.token_budget', str(run.sync.token_budget), expected, fix)]
    )
  if run.steps <= point.step and not run.counts_epochs:
    epochs = getattr(run.data, 'epochs', 0)
    name, got = ('data.epochs', epochs) if epochs else ('steps', run.steps)
    expected = f'a run that ends after the branch point, step {point.step}'
    raise UserError([Problem(name, str(got), expected, fix)])


def _check_seeking(task: Task) -> None:
  """Raises UserError if the package does not read the batches that it must skip."""
  if isinstance(task, ParametersOnly):
    got = 'a run whose islands read their own data'
    raise UserError(
      [Problem('data.skip_steps', got, '', 'skip the rows in your loop')]
    )
