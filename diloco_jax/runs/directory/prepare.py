"""A run folder before anything runs in it: new, taken up again, or refused."""

from collections.abc import Callable, Iterator, Sequence
import contextlib
import functools
import json
import math
import pathlib
import secrets
import shutil
import tempfile
import time
from typing import Any, NamedTuple

from diloco_jax.chaos import real
from diloco_jax.config import overrides
from diloco_jax.config import resume
from diloco_jax.config import serialization
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.data.provenance import Fingerprint
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.errors import check_all
from diloco_jax.host import extensions
from diloco_jax.host import heartbeat
from diloco_jax.host.fs import disk
from diloco_jax.protocol.syncer.tape_reader import Memory
from diloco_jax.pytrees import PyTree
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import departures
from diloco_jax.runs.assembly import first_batches
from diloco_jax.runs.assembly import settling
from diloco_jax.runs.assembly import unused_settings
from diloco_jax.runs.corpus import data_check
from diloco_jax.runs.corpus import island_data
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.directory import branching
from diloco_jax.runs.directory import changes
from diloco_jax.runs.directory import checkpoints
from diloco_jax.runs.directory import code
from diloco_jax.runs.directory import discovery
from diloco_jax.runs.directory import first_state
from diloco_jax.runs.directory import report
from diloco_jax.runs.directory import resume as resume_lib
from diloco_jax.runs.directory import task_object
from diloco_jax.runs.directory.lock import Lock
from diloco_jax.runs.identity import keeping
from diloco_jax.runs.identity import opening as opening_lib
from diloco_jax.runs.identity import record
from diloco_jax.runs.identity.opening import Opening
from diloco_jax.runs.identity.work import Work
from diloco_jax.runs.method import as_written
from diloco_jax.runs.monitoring import tracking
from diloco_jax.runs.saved_models import best_model
from diloco_jax.runs.saved_models import branch_start
from diloco_jax.runs.saved_models import model_state
from diloco_jax.runs.saved_models import seeding
from diloco_jax.runs.saved_models import tensor_list
from diloco_jax.runs.saved_models import warm_start
from diloco_jax.storage import parameters
from diloco_jax.tasks import built_in
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import process_table
from diloco_jax.telemetry.analysis import summary as summary_lib
from diloco_jax.telemetry.event_log import tape as tape_lib
from diloco_jax.training import frozen

EXIT_LOST = 'lost'  # of a process whose launcher died before it
LOOK_EVERY_S = 0.2  # for processes that are ending

_Check = Callable[[RunConfig], object]


class Prepared(NamedTuple):
  """A folder that is ready for a run."""

  run: RunConfig  # with its fragments settled
  task: Any
  lock: Lock
  again: bool  # the folder held this run before


class Checked(NamedTuple):
  """A run that has passed `check`, and whose directory is still untouched."""

  planned: assembly.Layout
  task: Task
  workdir: pathlib.Path
  data: Fingerprint | None
  start: branching.Start | None  # Of a new branch.
  opening: Opening | None  # None if it is complete, or its data is elsewhere.
  state: first_state.Named  # The model state that `init_from` gives a new run.


def prepare(
  run: RunConfig,
  workdir: pathlib.Path,
  task: Any = None,
  *,
  has_islands: bool = True,
  devices_each: int = 0,
  params: PyTree = None,
) -> Prepared:
  """Check everything that can be checked, then make or take up the folder.

  Args:
    run: the configuration.
    workdir: the folder.
    task: what is trained; None: what the configuration names.
    has_islands: false where all come from elsewhere, with their own devices.
    devices_each: see `hosts.Hosts`.
    params: The initial parameters, in place of those of `task.init`.

  Raises:
    UserError: the model, data, mesh or folder does not fit.
  """
  asked, run = run, resume.resumed(run, workdir)
  paths = user_code.named(run)
  is_in_process = run.launch.runtime == 'threads' or run.is_one_program
  if not is_in_process if has_islands else run.sync.shards > 1:
    user_code.check_importable(paths)
  user_code.load(paths)
  run = settling.settled(run, workdir, task, has_islands=has_islands)
  described_in = None if has_islands else branching.model_folder(run, workdir)
  task = task or assembly.make_task(run, described_in)
  by_ray = run.launch.runtime == 'ray'
  checks: list[_Check] = [lambda x: resume.check_workdir(x, workdir)]
  if run.chaos:
    checks.append(lambda x: real.load(x.chaos, x.island_count, x.seed))
  if not by_ray and not is_in_process:
    from diloco_jax.runs.directory import listening

    checks.append(listening.check_ports)
  if has_islands and not run.is_one_program:
    checks.append(lambda x: assembly.check_gangs(x, task, devices_each))
  if has_islands and not by_ray and not devices_each:
    checks.append(lambda x: assembly.check_mesh(x, task))
  # Islands elsewhere may have other files.
  reads_data = has_islands and not by_ray

  def check_data() -> None:
    if reads_data:
      assembly.check_data(run, task)
    elif has_islands and not run.launch.ray_address:  # It is this machine.
      assembly.check_batch(run, task)

  checked = check(
    asked,
    run,
    task,
    workdir,
    checks,
    reads_data=reads_data,
    check_data=check_data,
  )
  if params is not None:
    if frozen.split(task, assembly.model_shapes(task, run.seed))[1] is not None:
      got = 'initial parameters for a task with frozen ones'
      fix = 'the syncer sends no frozen parameters; load them in task.init'
      raise UserError([Problem('params', got, 'none', fix)])
  return _open(checked, has_islands, _run_id_of_token, params)


def check(
  asked: RunConfig,
  run: RunConfig,
  task: Task,
  workdir: pathlib.Path,
  own_checks: Sequence[_Check] = (),
  *,
  reads_data: bool = True,
  starts_afresh: bool = False,
  check_data: Callable[[], None] = lambda: None,
) -> Checked:
  """Makes the checks of every runtime, prints its warnings and prepares the data.

  Args:
    asked: The configuration as the user has given it.
    run: The same with the settings that the directory has recorded.
    task: The task that is trained.
    workdir: The run directory, which is only read.
    own_checks: Those of the runtime. Each gets the settled configuration.
    reads_data: Whether this process has the islands' data.
    starts_afresh: Whether what an earlier start has left is replaced.
    check_data: The runtime's check of the prepared data.

  Raises:
    UserError: It lists the problems of all checks.
  """
  if not starts_afresh:
    task_object.check_same(task, workdir)
  shapes = assembly.param_shapes(task, run.seed)
  whole = assembly.model_shapes(task, run.seed)
  planned = assembly.layout(run, shapes)
  checks: list[Callable[[], object]] = [
    *(functools.partial(x, planned.run) for x in own_checks),
    lambda: warm_start.check(run, task, whole, workdir),
    lambda: assembly.check_extensions(planned.run, shapes),
    lambda: as_written.check_noise(planned.run, task, shapes),
    lambda: tracking.check(run),
  ]
  if not starts_afresh:
    checks.append(lambda: island_data.check_not_forgotten(run, task, workdir))
  _check_before_data(checks, task if reads_data else None)
  start = None
  if branching.is_new(run, workdir) or (starts_afresh and run.branch_from):
    start = branching.Start(planned, task, workdir)
  data = None
  if reads_data:
    assembly.warn_of_ignored_settings(run, task)
    data = _prepare_data(run, task, workdir)
  check_data()
  is_new = starts_afresh or not RunDir(workdir).config.exists()
  if data is not None:
    data_check.check_vocabulary(run, workdir, data, is_new=is_new)
    if is_new and (text := Reader(task).text):
      text.check_mask()
  opening = None
  if reads_data and not report.is_done(planned.run, workdir):
    _check_first_batches(planned.run, task, workdir)
    opening = Opening(Work(planned.run, task))
  # A syncer's islands are processes, whatever runtime its config names.
  is_elsewhere = not reads_data and run.launch.runtime != 'ray'
  unused_settings.warn(run.on('processes') if is_elsewhere else run, task)
  departures.tell_at_start(asked, planned, RunDir(workdir).syncer_tape.exists())
  departures.tell_algorithm(planned.run, task)
  state = {}
  if is_new and start is None:
    state = first_state.find(planned.run, task, reads_data=reads_data)
  return Checked(planned, task, workdir, data, start, opening, state)


def _check_first_batches(
  run: RunConfig, task: Task, workdir: pathlib.Path
) -> None:
  """Compares the islands' first batches, unless training itself does."""
  is_in_process = (
    run.launch.runtime in ('threads', 'virtual') or run.is_one_program
  )
  is_continued = run.branch_from or RunDir(workdir).syncer_tape.exists()
  if run.has_workers or is_continued or not is_in_process:
    first_batches.check(
      run, task, only_warns=record.read(workdir).began_earlier
    )


def _verify_complete(checked: Checked, has_islands: bool) -> None:
  """Raises UserError if a complete run is of other work. A syncer returns none."""
  planned, task, workdir, data, *_ = checked
  changes.check_none(planned.run, workdir)
  if has_islands:
    step = keeping.exported_step(workdir)
    keeping.require_same(Work(planned.run, task), workdir, step)
  if data is not None:
    data_check.warn_of_change(workdir, data)


def _compare_resumed(checked: Checked, memory: Memory | None) -> int:
  """Compares a run that resumes with its record, and returns its global step.

  Raises:
    UserError: The call has nothing left to train, and other work than the model.
  """
  planned, task, workdir, _, _, opening, _ = checked
  run, exported = planned.run, keeping.exported_step(workdir)
  step = changes.position(planned, workdir, memory)[1]
  # The user deletes the model to go back to an older checkpoint.
  if exported < math.inf and RunDir(workdir).model.exists():
    step = max(step, int(exported))
  stored = record.read(workdir)
  before = serialization.load(workdir)
  if any(x.step >= step for x in stored.stages):
    # A lowered budget hides the steps that the run has saved beyond it.
    earlier = assembly.layout(before, assembly.param_shapes(task, run.seed))
    step = max(step, changes.position(earlier, workdir, memory)[1])
  if opening is None:
    return step
  standing = stored.until(step).stages
  # An extension may have ended before it saved a step.
  was_extended = any(x.is_extension for x in stored.stages[len(standing) :])
  budget = max(step, standing[-1].steps if standing and was_extended else 0)
  if standing and run.steps <= budget and not run.counts_epochs:
    keeping.require_same(Work(run, task), workdir, step, asks=was_extended)
  is_complete = summary_lib.stored(workdir).get('status') == report.OK
  opening.note_changes(
    workdir, before, step, extends=is_complete or was_extended
  )
  return step


def _store_start(checked: Checked, params: PyTree) -> None:
  """Stores what a new run starts from. A branch's `params` are its parent's."""
  workdir, start = checked.workdir, checked.start
  if checked.state:
    model_state.start_with(workdir, checked.state)
  if start is not None:
    if params is not None:
      seeding.check_same(start.parent_folder, params)
    start.write(workdir)
  elif params is not None:
    seeding.store(workdir, params)


def _check_before_data(
  checks: list[Callable[[], object]], task: Task | None
) -> None:
  """Runs the checks; a failure also lists obvious faults of the task's data.

  They come first, because preparing the data can take hours.
  """
  try:
    check_all(checks)
  except UserError as e:
    try:
      if task is not None:
        preparation.check_inputs(task)
    except UserError as more:
      added = [x for x in more.problems if x not in e.problems]
      raise UserError([*added, *e.problems]) from e
    raise


def _prepare_data(
  run: RunConfig, task: Task, workdir: pathlib.Path
) -> Fingerprint | None:
  """Tokenizes the text of every island, and returns the run's fingerprint."""
  is_remade = built_in.name_of(task) == run.task
  task = assembly.own_task(run, task) if is_remade else task
  data = preparation.prepare(task)
  if is_remade or extensions.is_path(run.task):
    distinct = {
      x.data: x for x in overrides.of_workers(run) if x.names_own_data
    }
    for own in distinct.values():
      preparation.prepare(assembly.make_task(own))
  if not RunDir(
    workdir
  ).config.exists():  # Else only the syncer can count them.
    settling.tell_epochs(run, task)
  return data


def in_threads(
  run: RunConfig, task: Task, workdir: pathlib.Path, params: PyTree = None
) -> Prepared:
  """Like `prepare`, for `diloco_jax.run`, whose islands check their own data.

  Raises:
    UserError: The directory, `init_from` or the user's code cannot be used.
  """
  asked, run = run, branch_start.pinned(resume.resumed(run, workdir), workdir)
  checks = [functools.partial(resume.check_workdir, workdir=workdir)]
  checked = check(asked, run, task, workdir, checks)
  return _open(checked, True, run_id, params)


def run_id(workdir: pathlib.Path) -> str:
  """Returns the ID in the checkpoints of a run that `in_threads` prepared.

  A run without a token, such as one in virtual time, has the empty ID.
  """
  return _run_id_of_token(workdir) if RunDir(workdir).token.exists() else ''


def _run_id_of_token(workdir: pathlib.Path) -> str:
  return checkpoints.run_id(discovery.read_token(RunDir(workdir).token))


@contextlib.contextmanager
def _locked(workdir: pathlib.Path) -> Iterator[Lock]:
  """Takes the directory's lock, which stays held unless the block raises."""
  with _told(workdir), contextlib.ExitStack() as undoing:
    lock = Lock(workdir)
    undoing.callback(lock.release)
    yield lock
    undoing.pop_all()


def _open(
  checked: Checked,
  has_islands: bool,
  read_id: Callable[[pathlib.Path], str],
  params: PyTree,
) -> Prepared:
  """Locks the directory, and initializes it or readies its run to resume."""
  planned, task, workdir, data, _, opening, _ = checked
  params = _fitted(planned.run, task, params)
  with _locked(workdir) as lock:
    _wait_for_the_last(workdir)
    again = RunDir(workdir).config.exists()
    identity = read_id(workdir) if again else checkpoints.run_id('')
    parameters.check_location(workdir)
    checkpoints.check(planned, workdir, identity)
    memory = None
    if not again:
      _write_token(workdir)
      _store_start(checked, params)
    elif not planned.run.is_one_program:
      memory = resume_lib.check(planned, task, workdir, identity, has_islands)
    if again and params is not None:
      seeding.check_same(workdir, params)
    if again and report.is_done(planned.run, workdir):
      _verify_complete(checked, has_islands)
      if not changes.names_tokenizer(planned.run, workdir):
        return Prepared(planned.run, task, lock, again)
    step = _compare_resumed(checked, memory) if again else None
    if again and planned.run.checkpoint.every_s:
      best_model.adopt_final(workdir)
    if again and _has_other_held_out(checked):
      best_model.set_aside(workdir)
    history = changes.updated(planned, workdir, task, memory) if again else ()
    _initialize(planned.run, workdir, again, history)
    if data is not None:
      data_check.check_resume(workdir, data)
    is_unstarted_branch = (
      planned.run.branch_from and not RunDir(workdir).syncer_tape.exists()
    )
    if not again or is_unstarted_branch:
      task_object.record(planned.run, task, workdir)
      tensor_list.record(
        planned.run, assembly.param_shapes(task, planned.run.seed), workdir
      )
    run = planned.run
    if not RunDir(workdir).frozen.exists():
      run = assembly.store_frozen(run, task, workdir)
    if run != planned.run:
      serialization.save(run, workdir, history)
    if opening:
      opening.write(workdir, step)
    elif not report.is_done(run, workdir):
      opening_lib.write_unknown(workdir, step, run.steps)
  return Prepared(run, task, lock, again)


def _has_other_held_out(checked: Checked) -> bool:
  """Returns whether a run resumes with held-out losses of another meaning."""
  planned, _, workdir, data, _, opening, _ = checked
  is_split_off = not getattr(planned.run.data, 'eval_path', '')
  return (
    changes.affect_held_out(planned.run, workdir)
    or (
      is_split_off
      and data is not None
      and data_check.has_changed(workdir, data)
    )
    or (opening is not None and opening.has_other_held_out(workdir))
  )


def _fitted(run: RunConfig, task: Task, params: PyTree) -> PyTree:
  if params is None:
    return None
  return seeding.fitted(run, params, assembly.model_shapes(task, run.seed))


@contextlib.contextmanager
def or_temporary(workdir: pathlib.Path | None) -> Iterator[pathlib.Path]:
  """Yields `workdir`, or a temporary one that remains if its model would be lost."""
  if workdir is not None:
    yield workdir
    return
  with contextlib.ExitStack() as removing:
    folder = pathlib.Path(tempfile.mkdtemp(prefix='diloco_jax_'))
    removing.callback(shutil.rmtree, folder, ignore_errors=True)
    try:
      yield folder
    except BaseException:
      run_dir = RunDir(folder)
      if any(run_dir.model.glob('*')) or any(run_dir.checkpoints.glob('*/*')):
        removing.pop_all()
        logs.tell(logs.WARNING, f'the interrupted run is kept in {folder}')
      raise


def lock_same(checked: Checked, params: PyTree) -> Prepared:
  """Locks the directory of a run that resumes with the settings that it had."""
  planned, task, workdir, data, *_ = checked
  if (params := _fitted(planned.run, task, params)) is not None:
    seeding.check_same(workdir, params)
  with _locked(workdir) as lock:
    if data is not None:
      data_check.check_resume(workdir, data)
  return Prepared(planned.run, task, lock, again=True)


def lock_new(checked: Checked, params: PyTree) -> Prepared:
  """Locks and initializes the directory of a new run that needs no token."""
  planned, task, workdir, data, *_ = checked
  run = planned.run
  params = _fitted(run, task, params)
  with _locked(workdir) as lock:
    check_is_new(workdir, params)
    parameters.check_location(workdir)
    _store_start(checked, params)
    _initialize(run, workdir, again=False)
    if data is not None:
      data_check.check_resume(workdir, data)
    serialization.save(assembly.store_frozen(run, task, workdir), workdir)
    task_object.record(run, task, workdir)
    tensor_list.record(run, assembly.param_shapes(task, run.seed), workdir)
  return Prepared(run, task, lock, again=False)


@contextlib.contextmanager
def without_model(run: RunConfig, workdir: pathlib.Path) -> Iterator[None]:
  """Initializes and locks the directory of a run that waits for its model."""
  is_new = not RunDir(workdir).config.exists()
  resume.check_workdir(run, workdir)
  user_code.load(user_code.named(run))
  from diloco_jax.runs.directory import listening

  listening.check_ports(run)
  tracking.check(run)
  with _told(workdir), contextlib.ExitStack() as locked:
    locked.callback(Lock(workdir).release)
    parameters.check_location(workdir)
    if is_new:
      _write_token(workdir)
    _initialize(run, workdir, again=False)
    yield


def check_is_new(workdir: pathlib.Path, params: PyTree = None) -> None:
  """Raises UserError if a run has begun in a directory."""
  run_dir = RunDir(workdir)
  is_seeded = run_dir.initial.exists() and not run_dir.branch.exists()
  started = run_dir.syncer_tape.exists() or is_seeded
  if started or any(run_dir.model.glob('*')):
    is_complete = summary_lib.stored(workdir).get('status') == report.OK
    fix = 'name another'
    if run_dir.token.exists():
      fix += ', or resume it with its own runtime'
    elif any(run_dir.model.glob('*')):
      fix += '' if params is None else ', remove params'
      fix += f', and set branch_from={workdir} to continue from its model'
    problem = Problem(
      f'workdir={workdir}',
      f'the folder of {"a complete" if is_complete else "an earlier"} run',
      'a new one, or an empty one',
      f"{fix}; a finished run or another runtime's cannot be resumed in virtual time",
    )
    raise UserError([problem])


def _initialize(
  run: RunConfig,
  workdir: pathlib.Path,
  again: bool,
  history: Sequence[serialization.Change] = (),
) -> None:
  """Writes what a run needs. The configuration comes last: it marks a run."""
  run_dir = RunDir(workdir)
  for folder in (run_dir.tapes, run_dir.metrics, run_dir.logs):
    folder.mkdir(exist_ok=True)
  if again:
    _take_up(workdir)
  else:
    _set_start(workdir, time.time())
  warm_start.record(run, workdir)
  code.record(run, workdir)
  serialization.save(run, workdir, history)


def _wait_for_the_last(workdir: pathlib.Path) -> None:
  """Until what a launcher that is gone had started has ended too.

  Raises:
    UserError: it does not end.
  """
  present = heartbeat.Presence(workdir)
  deadline = time.monotonic() + heartbeat.WRITING_S
  told = False
  while present.is_anyone():
    if not told:
      logs.tell('waiting', f'processes of the last run in {workdir} are ending')
      told = True
    if time.monotonic() > deadline:
      raise UserError(
        [
          Problem(
            f'--workdir={workdir}',
            'processes of the last run there do not end',
            'a folder in which nothing runs',
            f'see {RunDir(workdir).processes}, and end them by their pids',
          )
        ]
      )
    time.sleep(LOOK_EVERY_S)


@contextlib.contextmanager
def _told(workdir: pathlib.Path) -> Any:
  """What the disk refuses, as a mistake that the user can mend."""
  try:
    yield
  except OSError as e:
    where = f' ({e.filename})' if e.filename else ''
    raise UserError(
      [
        Problem(
          f'--workdir={workdir}',
          f'{e.strerror or e}{where}',
          'a folder that can be written to, with room',
          'mend its permissions, make room, or name another folder',
        )
      ]
    ) from e


def _write_token(workdir: pathlib.Path) -> None:
  token = RunDir(workdir).token
  if RunDir(workdir).uploads.exists() and token.exists():
    return  # It came from the bucket, where islands may have read it already.
  token.touch(mode=0o600)
  token.chmod(0o600)
  token.write_text(secrets.token_urlsafe(32), encoding='utf-8')


def _set_start(workdir: pathlib.Path, wall_s: float) -> None:
  disk.write_atomic(RunDir(workdir).started, json.dumps({'wall_s': wall_s}))


def _take_up(workdir: pathlib.Path) -> None:
  """The run's time goes on where it stopped; nobody of before is there."""
  rows = []
  if RunDir(workdir).processes.exists():
    rows = process_table.read_processes(RunDir(workdir).processes)
  times = [row.get(key) for row in rows for key in ('started_s', 'ended_s')]
  newest = max([0.0, *(x for x in times if isinstance(x, float))])
  with contextlib.suppress(FileNotFoundError):
    for line in tape_lib.iterate_recent(RunDir(workdir).syncer_tape):
      newest = max(newest, line['t_s'])
  _set_start(workdir, time.time() - newest - 1.0)
  for row in rows:
    if row['ended_s'] is None:
      row['ended_s'], row['exit'] = round(newest, 3), EXIT_LOST
  if rows:
    text = process_table.as_text(rows)
    disk.write_atomic(RunDir(workdir).processes, text)
  for path in RunDir(workdir).ready_markers():
    path.unlink()
