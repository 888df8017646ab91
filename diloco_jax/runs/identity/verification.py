"""Compares the record of a run with the work that a later call asks for.

A part that differs is read or traced again. It has changed only if those results agree
with each other, and is otherwise random.
"""

from collections.abc import Callable, Iterator
import contextlib
import dataclasses
import functools
import math
import pathlib

from diloco_jax.config import user_code
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.host.fs import hub
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.identity import record
from diloco_jax.runs.identity import starting_model
from diloco_jax.runs.identity import streams
from diloco_jax.runs.identity import work as work_lib
from diloco_jax.runs.identity.record import Stream
from diloco_jax.runs.identity.work import Work
from diloco_jax.training import traces

_NO_RECORD = 'an earlier release or a separate syncer has trained it'
DATA_VERSION, CODE_VERSION = 'data_version', 'checkpoint.code_version'
KEEP = 'checkpoint.keep_unverified'
_WITHOUT_DIGEST = {
  x: f'{x} is missing or was not recorded' for x in work_lib.START
}
_OF_TASK = work_lib.INIT, work_lib.LOSS, work_lib.HELD_OUT_LOSS


@dataclasses.dataclass
class Verdict:
  """The result of a comparison. Without any entry, the work is verified.

  Attributes:
    changed: The parts that have changed.
    unknown: Why something could not be compared. The user may keep the run anyway.
    undeclared: The reason for each version that the call must declare.
    is_lacking: Whether this machine lacks something, and so cannot train either.
    data_version: The task's first one, which is not yet in the record.
  """

  changed: list[str] = dataclasses.field(default_factory=list)
  unknown: list[str] = dataclasses.field(default_factory=list)
  undeclared: dict[str, str] = dataclasses.field(default_factory=dict)
  is_lacking: bool = False
  data_version: str | None = None

  @property
  def changes(self) -> str:
    *others, last = dict.fromkeys(self.changed)
    return ' and '.join(filter(None, [', '.join(others), last]))

  @property
  def doubts(self) -> str:
    """Why the work is not verified although no change was found, or ''."""
    return '; '.join(dict.fromkeys([*self.undeclared.values(), *self.unknown]))

  @property
  def declarations(self) -> list[str]:
    """What the user must set, so that later runs can be verified."""
    needed = []
    if DATA_VERSION in self.undeclared:
      needed.append(f"your task's {DATA_VERSION}")
    if CODE_VERSION in self.undeclared:
      needed.append(f'{CODE_VERSION} to a text that you change with your code')
    return needed

  def refusal(self, workdir: pathlib.Path, retraining: str) -> UserError:
    """Returns the error for a result with `doubts`, given how to train again."""
    needed = self.declarations
    if self.unknown or CODE_VERSION in self.undeclared:
      needed.append(f'{KEEP}=True')
    problem = Problem(
      f'workdir={workdir}',
      f'a result that cannot be verified, because {self.doubts}',
      '',
      f'if your code and data are unchanged, set {", and ".join(needed)};'
      f' to train again, {retraining}',
    )
    return UserError([problem])


def is_lacking(error: BaseException | None) -> bool:
  """Returns whether an error says that this machine lacks a file or a module."""
  if error is None:
    return False
  return isinstance(error, OSError | ImportError) or is_lacking(error.__cause__)


class _Comparison:
  """Compares one run."""

  def __init__(
    self, work: Work, stored: record.Stage, confirmed: set[object]
  ) -> None:
    self._work, self._stored, self._confirmed = work, stored, confirmed
    run = work.run
    self._is_made = extensions.is_path(run.task)
    # Runs with these settings share what they have recorded alike.
    self._sharing = repr(
      (run.task, run.task_args, run.model, run.data, run.seed)
      if self._is_made
      else run.data
    )
    self._version = work_lib.data_version(work.task)
    self.verdict = Verdict()

  @contextlib.contextmanager
  def _unless_lacking(self, part: str) -> Iterator[None]:
    try:
      yield
    except Exception as error:  # The task's code may raise anything.
      is_missing = part == work_lib.DATA and Reader(self._work.task).pipeline
      if not (is_missing or is_lacking(error)):
        raise
      cause = extensions.describe_error(error)
      self.verdict.unknown.append(f'{part} cannot be read ({cause})')
      self.verdict.is_lacking = True

  def needs_code_version(self, reason: str) -> None:
    """Lets the declared version stand for code that cannot be compared."""
    if not self._work.run.checkpoint.code_version:
      self.verdict.undeclared.setdefault(CODE_VERSION, reason)
    elif not self._stored.code_version:
      self.verdict.unknown.append(f'it was trained without a {CODE_VERSION}')

  def _differs(
    self, part: str, then: object, now: Callable[[Work], object], key: str = ''
  ) -> bool:
    """Compares a part. With a declared `key`, it may be random."""
    work, verdict = self._work, self.verdict
    with self._unless_lacking(part):
      if (found := now(work)) == then:
        return False
      is_code = work_lib.is_traced(part)
      if '' in (found, then):
        verdict.unknown.append(f'{part} is missing or was not recorded')
      elif not found == now(work) == now(work.remade):
        if is_code:
          self.needs_code_version(f'{part} differs each time')
        elif self._version is None and not key:
          verdict.undeclared[DATA_VERSION] = f'{part} differs each time'
      elif is_code and self._stored.libraries != record.libraries():
        verdict.unknown.append('other libraries have traced its code')
      else:
        verdict.changed.append(part)
    return True

  def _part(
    self, part: str, then: str, now: Callable[[Work], str], key: str = ''
  ) -> None:
    if traces.CALLS_PYTHON in then:
      self.needs_code_version(f'{part} calls back into Python')
    if not then and work_lib.is_traced(part):
      self.needs_code_version(f'{part} cannot be traced')
      return
    shared = self._sharing, part, then
    if shared in self._confirmed or self._differs(part, then, now, key):
      return
    # A factory may give each run another program.
    if part == work_lib.HELD_OUT_DATA or (
      part in _OF_TASK and not self._is_made
    ):
      self._confirmed.add(shared)

  def _stream_differs(self, stream: Stream, *, whole: bool) -> bool:
    """Compares the first batches, which soon show a random loader, and then all."""
    sharing = self._sharing, stream.position

    def first(work: Work) -> tuple[int, ...]:
      task = work.task_of(stream.island)
      return [*streams.read(task, stream, len(stream.first))][-1].first

    def every(work: Work) -> int:
      task = work.task_of(stream.island)
      digests = [x.digest for x in streams.read(task, stream, stream.length)]
      self._confirmed.update((sharing, x) for x in digests)
      return digests[-1]

    if self._differs(work_lib.DATA, stream.first, first, stream.key):
      return True
    if not whole or (sharing, stream.digest) in self._confirmed:
      return False
    return self._differs(work_lib.DATA, stream.digest, every, stream.key)

  def _keys(self, read: list[Stream]) -> None:
    for island, key in {x.island: x.key for x in read if x.key}.items():
      with self._unless_lacking(work_lib.DATA):
        found = Reader(self._work.task_of(island)).description
        if found is None or found.key != key:
          self.verdict.changed.append(work_lib.DATA)

  def data(self, read: list[Stream], *, whole: bool, finds_all: bool) -> None:
    verdict = self.verdict
    if self._stored.data_version is not None:
      if self._stored.data_version != self._version:
        verdict.changed.append(DATA_VERSION)
      return
    verdict.data_version = self._version
    compared = (x for x in read if whole or not x.position.samples.begin)
    reads_all = whole and (finds_all or not verdict.changed)
    differs = any(self._stream_differs(x, whole=reads_all) for x in compared)
    if differs and self._version is None and (finds_all or not verdict.changed):
      self._keys(read)

  def loss(self, island: int, then: str) -> None:
    self._part(work_lib.LOSS, then, lambda work: work.loss(island))

  def start(self, omitted: tuple[str, ...]) -> None:
    """Compares the model from which the run has started."""
    run = self._work.run
    if hub.is_hub(run.init_from) and not run.branch_from:
      omitted += (work_lib.INITIAL_MODEL,)  # The settings hold its commit.
    recorded = self._stored.parts or {}
    for part, digest in self._work.parts().items():
      if part not in work_lib.START or part in omitted:
        continue
      then = recorded.get(part, '')
      with self._unless_lacking(part):
        if not then or not starting_model.are_comparable(then, now := digest()):
          self.verdict.unknown.append(_WITHOUT_DIGEST[part])
        elif now != then:
          self.verdict.changed.append(part)

  def parts(self, omitted: tuple[str, ...], key: str) -> None:
    then, now = self._stored.parts or {}, self._work.parts()
    versions = self._stored.code_version, self._work.run.checkpoint.code_version
    if all(versions) and versions[0] != versions[1]:
      self.verdict.changed.append(CODE_VERSION)
    if user_code.CALLBACK in user_code.named(self._work.run):
      self.needs_code_version(f'{user_code.CALLBACK} cannot be traced')
    self.start(omitted)
    omitted += work_lib.START
    if self._stored.data_version is not None:
      omitted += (work_lib.HELD_OUT_DATA,)
    for part in (x for x in {**then, **now} if x not in omitted):
      if part not in then or part not in now:
        self.verdict.changed.append(part)
      else:
        own_key = key if part in work_lib.HELD_OUT else ''
        self._part(part, then[part], functools.partial(_digest, part), own_key)


def _digest(part: str, work: Work) -> str:
  return work.parts()[part]()


def _gaps(
  work: Work, workdir: pathlib.Path, stored: record.Record
) -> Iterator[str]:
  """Yields the reasons why some of the run's batches are not in the record."""
  if Reader(work.task).pipeline or stored.stages[-1].data_version is not None:
    return
  unread = set(range(work.run.island_count))
  for stage in stored.with_same_data:
    found = record.readings(workdir, stage)
    if stage.parts is None:
      yield _NO_RECORD
    elif not all(x.is_whole for x in found):
      yield 'an island was killed before it had recorded its batches'
    elif not found:
      yield 'its batches were not recorded'
    unread -= {stream.island for x in found for stream in x.streams}
  if unread and work.run.launch.runtime != 'virtual':
    yield f'the batches of island {min(unread)} were not recorded'


def compare(
  work: Work,
  workdir: pathlib.Path,
  step: float = math.inf,
  *,
  whole: bool = True,
  finds_all: bool = False,
  omitted: tuple[str, ...] = (),
  confirmed: set[object] | None = None,
) -> Verdict:
  """Compares a stored run with some work, and changes nothing.

  Args:
    work: The run and the task that the caller has.
    workdir: The run directory.
    step: The global step of the stored model.
    whole: Whether all batches are read again, and not only the first of each shard.
    finds_all: Whether the data is read even after another change was found.
    omitted: Parts that are not compared.
    confirmed: What the other runs of this call have read. It is extended.
  """
  stored = record.read(workdir).until(step)
  if not stored.stages or (stage := stored.stages[-1]).parts is None:
    if not work_lib.is_users(work):
      return Verdict()
    verdict = Verdict(unknown=[_NO_RECORD])
    has_callback = user_code.CALLBACK in user_code.named(work.run)
    if has_callback and not work.run.checkpoint.code_version:
      verdict.undeclared[CODE_VERSION] = (
        f'{user_code.CALLBACK} cannot be traced'
      )
    return verdict
  comparison = _Comparison(
    work, stage, set() if confirmed is None else confirmed
  )
  verdict, read = comparison.verdict, record.streams(workdir, stored)
  comparison.parts(omitted, read[0].key if read else '')
  losses = [x.loss for x in record.readings(workdir, stage) if x.loss]
  if losses:
    comparison.loss(*losses[0])
  elif not work_lib.is_built_in(work.task):
    cause = 'cannot be traced'  # Its waiver ends when the data is back.
    with contextlib.suppress(Exception):
      work.loss(0)
      cause = 'was not recorded'
    verdict.unknown.append(f'{work_lib.LOSS} {cause}')
  comparison.data(read, whole=whole, finds_all=finds_all)
  verdict.unknown += _gaps(work, workdir, stored)
  verdict.unknown = [x for x in verdict.unknown if x not in stage.waived]
  if work_lib.is_users(work):
    return verdict
  # With the package's own code and data, only the starting model is the user's.
  unknown = [x for x in verdict.unknown if x in _WITHOUT_DIGEST.values()]
  return Verdict(verdict.changed, unknown)


def compare_unstored(
  work: Work, stage: record.Stage, reading: record.Reading
) -> Verdict:
  """Like `compare`, for a record that is only in memory."""
  comparison = _Comparison(work, stage, set())
  read = [*reading.streams]
  comparison.parts((), read[0].key if read else '')
  if reading.loss:
    comparison.loss(*reading.loss)
  comparison.data(read, whole=False, finds_all=False)
  return comparison.verdict


def refuse_changed(verdict: Verdict, workdir: pathlib.Path, kind: str) -> None:
  """Raises UserError if `kind` run, such as 'a complete' one, is of other work."""
  if verdict.changed:
    problem = Problem(
      f'workdir={workdir}',
      f'{kind} run that differs in {verdict.changes}',
      'the same code and data',
      f'restore them or name another folder, which may set branch_from={workdir}',
    )
    raise UserError([problem])
