"""Compares the record of a run with the work that a later call asks for.

A part that differs is read or traced again. It has changed only if those results agree
with each other, and is otherwise random.
"""

from collections.abc import Callable, Iterator
import contextlib
import dataclasses
import functools
import itertools
import pathlib

from diloco_jax.config import user_code
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.identity import record
from diloco_jax.runs.identity import streams
from diloco_jax.runs.identity import traces
from diloco_jax.runs.identity import work as work_lib
from diloco_jax.runs.identity.record import Stream
from diloco_jax.runs.identity.work import Work
from diloco_jax.telemetry import logs

NO_RECORD = 'the run was begun by an earlier release or by a separate syncer'
DATA_VERSION = 'data_version'
_OF_TASK = work_lib.INIT, work_lib.LOSS, work_lib.HELD_OUT_LOSS


@dataclasses.dataclass
class Verdict:
  """The result of a comparison.

  Attributes:
    changed: The parts that have changed.
    random: Those that differ each time, and for which nothing stands in.
    omitted: Why something could not be compared.
    data_version: The task's first one, which `adopt` adds to the record.
  """

  changed: list[str] = dataclasses.field(default_factory=list)
  random: list[str] = dataclasses.field(default_factory=list)
  omitted: list[str] = dataclasses.field(default_factory=list)
  data_version: str | None = None

  @property
  def changes(self) -> str:
    *others, last = dict.fromkeys(self.changed)
    return ' and '.join(filter(None, [', '.join(others), last]))

  @property
  def omissions(self) -> str:
    return '; '.join(dict.fromkeys(self.omitted))

  def refuse_random(self, workdir: pathlib.Path) -> None:
    if self.random:
      problem = Problem(
        str(workdir),
        f'a run that cannot be verified, because {self.random[0]} differs each time',
        'the same batches for a lease, and the same program from every trace',
        "seed it or set your task's data_version to keep the run, or train again in"
        ' another folder (for a sweep, with retrain)',
      )
      raise UserError([problem])

  def adopt(self, workdir: pathlib.Path) -> None:
    if self.data_version is not None and (stored := record.read(workdir)):
      record.write(workdir, stored._replace(data_version=self.data_version))


def is_lacking(error: BaseException | None) -> bool:
  """Returns whether an error says that this machine lacks a file or a module."""
  if error is None:
    return False
  return isinstance(error, OSError | ImportError) or is_lacking(error.__cause__)


def _read(work: Work, stream: Stream, count: int) -> Iterator[Stream]:
  """Reads a stream again, and yields it after each batch."""
  batches = Reader(work.task_of(stream.island)).open(stream.position)
  start = Stream(stream.island, stream.position, stream.key)
  first = itertools.islice(batches, count)
  return itertools.accumulate(first, streams.extended, initial=start)


class _Comparison:
  """Compares one run."""

  def __init__(
    self, work: Work, stored: record.Record, confirmed: set[object]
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
      self.verdict.omitted.append(f'{part} cannot be read ({cause})')

  def _differs(
    self, part: str, then: object, now: Callable[[Work], object], key: str = ''
  ) -> bool:
    """Compares a part. With a declared `key`, it may be random."""
    work, verdict = self._work, self.verdict
    with self._unless_lacking(part):
      if (found := now(work)) == then:
        return False
      if (
        work_lib.is_traced(part)
        and self._stored.libraries != record.libraries()
      ):
        verdict.omitted.append('other libraries have traced its code')
      elif part == work_lib.INITIAL_MODEL and not found:
        verdict.omitted.append(f'{part} is no longer there')
      elif found == now(work) == now(work.remade):
        verdict.changed.append(part)
      elif self._version is None and not key:
        verdict.random.append(part)
      elif work_lib.is_traced(part) or (
        self._version is None and part != work_lib.DATA
      ):
        verdict.omitted.append(f'{part} differs each time')
    return True

  def _part(
    self, part: str, then: str, now: Callable[[Work], str], key: str = ''
  ) -> None:
    if traces.CALLS_PYTHON in then:
      self.verdict.omitted.append(f'{part} calls back into Python')
    if not then and work_lib.is_traced(part):
      self.verdict.omitted.append(f'{part} cannot be traced')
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
      return [*_read(work, stream, len(stream.first))][-1].first

    def every(work: Work) -> int:
      digests = [x.digest for x in _read(work, stream, stream.length)]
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

  def data(self, read: list[Stream], *, whole: bool) -> None:
    verdict = self.verdict
    if self._stored.data_version is not None:
      if self._stored.data_version != self._version:
        verdict.changed.append(DATA_VERSION)
      return
    verdict.data_version = self._version
    compared = (x for x in read if whole or not x.position.samples.begin)
    reads_all = whole and not verdict.changed
    differs = any(self._stream_differs(x, whole=reads_all) for x in compared)
    if differs and self._version is None and not verdict.changed:
      self._keys(read)

  def loss(self, island: int, then: str) -> None:
    self._part(work_lib.LOSS, then, lambda work: work.loss(island))

  def parts(self, omitted: tuple[str, ...], key: str) -> None:
    then, now = self._stored.parts, self._work.parts()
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


def compare(
  work: Work,
  workdir: pathlib.Path,
  *,
  whole: bool = True,
  omitted: tuple[str, ...] = (),
  confirmed: set[object] | None = None,
) -> Verdict:
  """Compares a stored run with some work, and changes nothing.

  Args:
    work: The run and the task that the caller has.
    workdir: The run directory.
    whole: Whether all batches are read again, and not only the first of each shard.
    omitted: Parts that are not compared.
    confirmed: What the other runs of this call have read. It is extended.
  """
  if (stored := record.read(workdir)) is None:
    return Verdict(omitted=[NO_RECORD])
  comparison = _Comparison(
    work, stored, set() if confirmed is None else confirmed
  )
  read = record.streams(workdir)
  comparison.parts(omitted, read[0].key if read else '')
  if loss := record.loss(workdir):
    comparison.loss(*loss)
  comparison.data(read, whole=whole)
  verdict, run = comparison.verdict, work.run
  unread = set(range(run.island_count)) - {x.island for x in read}
  if stored.began_earlier:
    verdict.omitted.append(NO_RECORD)
  elif (
    unread
    and run.launch.runtime != 'virtual'
    and not Reader(work.task).pipeline
  ):
    verdict.omitted.append(
      f'the batches of island {min(unread)} were not recorded'
    )
  if user_code.CALLBACK in user_code.named(run):
    verdict.omitted.append(f'{user_code.CALLBACK} cannot be traced')
  return verdict


def require_same(
  work: Work, workdir: pathlib.Path, *, is_complete: bool
) -> Verdict:
  """Raises UserError unless a stored run is of this work, or cannot be compared."""
  # An unfinished run no longer needs the model that it has started from.
  omitted = () if is_complete else (work_lib.INITIAL_MODEL,)
  verdict = compare(work, workdir, omitted=omitted)
  verdict.refuse_random(workdir)
  if verdict.changed:
    kind = 'a complete' if is_complete else 'an unfinished'
    problem = Problem(
      f'workdir={workdir}',
      f'{kind} run that differs in {verdict.changes}',
      'the same code and data',
      f'restore them or name another folder, which may set branch_from={workdir}',
    )
    raise UserError([problem])
  if verdict.omitted:
    tell_of_omission(verdict.omissions)
  return verdict


def tell_of_omission(reason: str) -> None:
  logs.tell('unverified', f'kept without a full comparison, because {reason}')
