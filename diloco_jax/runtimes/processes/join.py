"""An island or an evaluator that a user starts, for a syncer that runs elsewhere.

No launcher has prepared a run directory for it. It gets the configuration and the files
from the syncer, imports only the code that its own command names, and restarts itself.
"""

from collections.abc import Callable
import contextlib
import dataclasses
import functools
import json
import math
import pathlib
import sys
import tempfile
import time
from typing import Any

from diloco_jax.bucket import writing
from diloco_jax.config import overrides
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.data.provenance import Fingerprint
from diloco_jax.data.text.token_cache import supplied
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.host.clock import RealClock
from diloco_jax.host.fs import locations
from diloco_jax.host.fs.hub import is_hub
from diloco_jax.host.fs.hub import pin
from diloco_jax.host.restoring import restoring
from diloco_jax.island.multihost import group
from diloco_jax.protocol.island import state as island_state
from diloco_jax.protocol.settings import INTERRUPTED
from diloco_jax.protocol.settings import TERMINATED
from diloco_jax.roles import client
from diloco_jax.roles import evaluator as evaluator_role
from diloco_jax.roles import island as island_role
from diloco_jax.roles import multihost
from diloco_jax.roles import process
from diloco_jax.roles import start_up
from diloco_jax.run_dir import EVALUATOR
from diloco_jax.run_dir import RunDir
from diloco_jax.run_dir import island_name
from diloco_jax.runs import assembly
from diloco_jax.runs import monitoring
from diloco_jax.runs.assembly import regrouping
from diloco_jax.runs.assembly import user_objects
from diloco_jax.runs.directory import checkpoints
from diloco_jax.runs.directory import discovery
from diloco_jax.runs.directory import invitations
from diloco_jax.runs.directory import report
from diloco_jax.runtimes.processes import restarting
from diloco_jax.runtimes.processes import waiting
from diloco_jax.sites import connection
from diloco_jax.sites import contact
from diloco_jax.sites import corpus
from diloco_jax.sites import following
from diloco_jax.sites import local_files
from diloco_jax.sites import supplies
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.process_table import EXIT_RESTART
from diloco_jax.training import platforms
from diloco_jax.transport.base import Endpoint
from diloco_jax.transport.base import TransportOptions

LOOK_EVERY_S = 0.5


class _Left(SystemExit):
  """A signal has ended the wait for the syncer between two incarnations."""


def _leave_now(reason: str) -> None:
  raise _Left


def _transport_options(given: overrides.Given) -> TransportOptions:
  """What is needed before the configuration of the run is known."""
  prefix = 'launch.transport.'
  fields = {f.name: f for f in dataclasses.fields(TransportOptions)}
  changed: dict[str, Any] = {}
  for path, text in given:
    name = path.removeprefix(prefix)
    if path.startswith(prefix) and name in fields:
      wanted = type(fields[name].default)
      value = json.loads(overrides.as_json(text))
      if wanted is float and isinstance(value, int):
        value = float(value)
      if not isinstance(value, wanted):
        raise UserError(
          [Problem(f'--config.{path}', text, wanted.__name__, '')]
        )
      changed[name] = value
  return TransportOptions(**changed)


class _Participant(contextlib.ExitStack):
  """The connections and the files of one island or evaluator."""

  def __init__(
    self,
    address: str,
    token_file: locations.Location,
    invite: str | pathlib.Path,
    given: overrides.Given,
    index: int = -1,
  ) -> None:
    super().__init__()
    has_both, has_neither = invite and token_file, not (invite or address)
    if has_both or has_neither:
      expected = '--invite, or --syncer and --token_file'
      got = 'both' if invite else 'nothing'
      raise UserError([Problem('--syncer', got, expected, '')])
    if inherited := restarting.supervisor.inherited.access:
      self.access = invitations.Access(*json.loads(inherited))
    elif invite:
      self.access = invitations.read(invite, address, index)
    else:
      token = discovery.read_token(token_file)
      run_id = checkpoints.run_id(token)
      self.access = invitations.Access(address, token, run_id, index)
    restarting.supervisor.on_access(json.dumps(self.access))
    self.leave: list[str] = []  # Reasons to leave the run.
    self.reads_from_syncer = False
    self.follows = False  # Whether it restarts when the run's settings change.
    self.waiting: waiting.Waiting | None = None  # An evaluator has none.
    self._given = given
    # A syncer of several shards has several addresses, and the first serves files.
    self._first = self.access.address.partition(',')[0]
    self._refusal = ''
    self._connection = self.enter_context(contextlib.ExitStack())

  def _open(self, address: str) -> Endpoint:
    options, access = _transport_options(self._given), self.access
    return client.open_endpoint(
      address, access.credential, options, access.trust
    )

  def _for_requests(self) -> contextlib.closing[Endpoint]:
    return contextlib.closing(self._asking(self._open(self._first)))

  def follow_syncer(self, wait_s: float) -> waiting.Waiting:
    """Makes every later wait for the syncer follow the rule of `contact`."""
    endpoint = self._open(self._first)
    self.waiting = waiting.Waiting(endpoint, self.access, wait_s)
    return self.enter_context(self.waiting)

  def _asking(self, endpoint: Endpoint) -> Endpoint:
    if self.waiting is None:
      return endpoint
    return contact.Interruptible(endpoint, self.waiting.is_in_vain)

  def connect(
    self, change: Callable[[RunConfig], RunConfig]
  ) -> tuple[Endpoint, RunConfig]:
    """Waits for the syncer; returns its configuration, with the own settings."""
    self._connection.close()  # The previous incarnation's.
    address = self.access.address
    endpoint = self._open(address)
    self._connection.callback(endpoint.close)
    given = [x for x in self._given if x[0] not in local_files.SETTINGS]
    code = {k: x for k, x in given if k in extensions.PARAMETERS}
    as_json = tuple(
      (k, overrides.as_json(x)) for k, x in given if k not in code
    )
    run = client.ask_config(
      self._asking(endpoint), address=address, given=as_json, timeout_s=math.inf
    )
    user_code.trust_given(run, code)
    if self.follows:
      endpoint = following.Following(endpoint, run, [k for k, _ in self._given])
    run = local_files.without_missing_paths(run, dict(given))
    return endpoint, overrides.with_own_fields(change(run), given)

  def watched(
    self, endpoint: Endpoint, run: RunConfig, keeps_model: bool = False
  ) -> connection.Watched:
    """Returns an endpoint that reports outages, and leaves after a revocation."""

    def on_refused() -> None:
      self._refusal = endpoint.trouble
      self.leave.append(contact.REVOKED)

    told = on_refused if self.access.name else None
    return connection.Watched(
      endpoint,
      0 if run.counts_epochs else run.steps,
      told,
      keeps_model=keeps_model,
    )

  def raise_if_refused(self) -> None:
    if self._refusal:
      raise client.not_admitted(self.access.address, self._refusal)

  def fetch_files(
    self, run: RunConfig, workdir: pathlib.Path | None = None
  ) -> pathlib.Path:
    with self._for_requests() as endpoint:
      ask = functools.partial(client.ask_file, endpoint, self._first)
      return self.enter_context(
        local_files.supplied(run, dict(self._given), ask, workdir)
      )

  def find_data(self, run: RunConfig) -> None:
    """Reads the syncer's corpus from now on, if it is shared and none is named."""
    access = self.access
    if invitations.corpora_of(access.credential.encode()):
      if not run.names_own_data:
        syncer = corpus.Syncer(
          access,
          _transport_options(self._given),
          math.inf if self.waiting else run.sync.limits.alone_s,
          self.waiting.gives_up_reading
          if self.waiting
          else process.is_stopping,
        )
        if sources := syncer.sources():
          self.reads_from_syncer = True
          self.enter_context(supplied.standing_in(sources))
          logs.remark('data', "reading the run's tokens from the syncer")

  def fetch_model_state(self) -> pathlib.Path:
    """Returns a folder with the syncer's newest model state, if it has one."""
    folder = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory()))
    with self._for_requests() as endpoint:
      ask = functools.partial(client.ask_file, endpoint, self._first)
      supplies.fetch_model_state(ask, folder)
    return folder

  def with_own_base(self, run: RunConfig) -> RunConfig:
    """Makes an exported adapter name this machine's copy of a local base model."""
    own = dict(self._given).get('init_from')
    if (
      not (own and run.lora.rank)
      or run.checkpoint.base_model
      or is_hub(run.init_from)
    ):
      return run
    checkpoint = dataclasses.replace(run.checkpoint, base_model=pin(own))
    return dataclasses.replace(run, checkpoint=checkpoint)

  def run_fingerprint(self, mine: Fingerprint) -> Fingerprint | None:
    with self._for_requests() as endpoint:
      return client.ask_fingerprint(endpoint, self._first, mine)


def _needed_code(run: RunConfig, task: Task | None = None) -> dict[str, str]:
  """Returns the import paths that an island or evaluator has to load."""
  paths = user_code.named(run, user_code.ISLAND_SETTINGS)
  if task is not None:
    paths.pop('task', None)
  return paths


@restoring()
def join(
  address: str = '',
  token_file: locations.Location = '',
  *,
  invite: str | pathlib.Path = '',
  index: int = -1,
  workdir: locations.Location | None = None,
  given: overrides.Given = (),
  task: Any = None,
  rank: int = 0,
  coordinator: str = '',
  wait_s: float = math.inf,
) -> int:
  """Train as one island of the run at an address, to its end.

  An island whose loss or parameters are not finite rejoins with the global model. If it
  has several processes, it exits instead, and their launcher must restart them.

  Args:
    address: HOST:PORT of the syncer.
    token_file: with the run's token.
    invite: An invitation's file, in place of those two.
    index: wanted island index; -1: any free one.
    workdir: A directory or URL for this island's files; None writes none.
    given: settings of the command line. A `run` field must be as the run has
      it; an `island` field counts for this island. Import paths are trusted.
    task: what is trained; None: what the run's configuration names.
    rank: of this process among the `mesh.processes` of the island.
    coordinator: HOST:PORT of the first of them; '': the platform knows.
    wait_s: The longest time without contact with the syncer. The island then
      saves, and raises a UserError.

  Raises:
    UserError: the address, the token, a setting or the layout does not fit.
  """
  has_index = invite or index >= 0  # An invitation names it.
  if not has_index and workdir is not None and locations.url_of(workdir):
    expected = 'an index, under which the bucket keeps the files of this island'
    raise UserError([Problem('--index', 'nothing', expected, '')])
  platforms.warn_of_missing_extras()
  me = _Participant(address, token_file, invite, given, index)
  me.follows = True
  process.received.clear()  # An earlier call's Ctrl-C must not stop this one.
  with process.ending_at_once(), me:
    rule = me.follow_syncer(wait_s)
    try:
      code = _Incarnations(me, rule, workdir, task).train(rank, coordinator)
    except _Left:
      return 0
    except InterruptedError:
      if not (rule.reason() or process.is_stopping()):
        raise
      rule.conclude()
      return 0
    me.raise_if_refused()
    return code


class _Incarnations:
  """Makes the context of each incarnation of an island that a user has started.

  The island restarts within its process, and connects again each time. The syncer may
  then have other settings, or may have been replaced by that of a branch.

  Attributes:
    _run: The configuration of the newest connection.
    _files: The folder with the files that the syncer has sent for that run.
    _has_own_data: Whether this island's data differs from the run's, if that is known.
  """

  def __init__(
    self,
    me: _Participant,
    rule: waiting.Waiting,
    workdir: locations.Location | None,
    task: Task | None,
  ) -> None:
    """Waits for the syncer, and fetches its files. Raises UserError."""
    self._me, self._workdir, self._given_task = me, workdir, task
    self._rule = rule
    self._index = me.access.island
    # A bucket's staging folder is not kept, so it gets no model.
    is_local = workdir is not None and not locations.url_of(workdir)
    self._kept_in = pathlib.Path(str(workdir)) if is_local else None
    self._endpoint, self._run = self._connect()
    process.choose_log(self._run, 'island', self._index)
    rule.on_config(self._run)
    self._first_branch = self._run.branch.identity
    self._files = me.fetch_files(self._run, self._kept_in)
    self._has_own_data: bool | None = None

  def _connect(self) -> tuple[Endpoint, RunConfig]:
    own = functools.partial(overrides.of_island, index=self._index)
    self._rule.endpoint = None
    endpoint, run = self._me.connect(own)
    user_code.check_trusted(_needed_code(run, self._given_task))
    return endpoint, run

  def train(self, rank: int, coordinator: str) -> int:
    """Runs this process of the island to its end, and returns its exit code."""
    me, run, task = self._me, self._run, self._given_task
    seat = multihost.Seat(rank, run.mesh.processes, coordinator)
    peers = multihost.gather(seat, me.access.credential)
    with self._rule.abandonable():
      self._has_own_data = _prepare_data(run, task, me)
    if isinstance(peers, group.Link):
      self._endpoint.close()  # Only the first process talks to the syncer.
      self._rule.has_leader = True
      return start_up.follow(
        run, _task(run, task), peers, is_outage=self._is_outage
      )
    with (
      writing.staged(self._workdir, island_name(self._index)) as root,
      monitoring.watching_disk(root),
    ):
      _warn_of_ignored_settings(run, task, self._index)
      return self._lead(root, peers)

  def _is_outage(self) -> bool:
    return self._me.reads_from_syncer and self._rule.is_outage()

  def _should_leave(self) -> str:
    return self._me.leave[0] if self._me.leave else self._rule.reason()

  def _lead(self, root: pathlib.Path | None, peers: group.Peers) -> int:
    """Runs the first process of the island, and returns its exit code."""
    context = self._context(root, peers)
    renew = functools.partial(self._renew, root, peers)
    again = {
      island_state.FORGOTTEN: 'the syncer was restored from before this island '
      'joined; rejoining'
    }
    if self._me.access.name or self._rule.wait_s < math.inf:
      again['alone'] = 'training pauses until the syncer is back'
    outcome = island_role.run_with_restarts(context, renew)
    while (
      outcome.reason in again and peers.is_alone and not context.should_leave()
    ):
      logs.tell(logs.WARNING, again[outcome.reason])
      outcome.params = None  # Frees the device for the next incarnation.
      outcome = island_role.run_with_restarts(renew(), renew)
    if outcome.reason == start_up.SUPERSEDED:
      logs.tell(
        logs.WARNING,
        'another process has joined with the same invitation or index, and'
        ' replaces this one; each machine needs its own',
      )
    reason = outcome.reason
    if reason in again:
      reason = self._should_leave() or reason
    logs.tell('ended', f'{reason} after {outcome.steps} steps')
    if reason in (contact.EXPIRED, contact.REVOKED):
      self._rule.raise_if_failed()
    code = start_up.exit_code(reason, has_launcher=False)
    if not code and reason not in (TERMINATED, INTERRUPTED):
      restarting.supervisor.on_dismissed()
    return code

  def _renew(
    self, root: pathlib.Path | None, peers: group.Peers
  ) -> island_role.Context:
    """Connects again, and follows any change of the run."""
    process.on_signals(_leave_now)  # There is nothing to save.
    before = self._run
    self._endpoint, self._run = self._connect()
    if self._run.branch.identity != before.branch.identity:
      self._files = self._me.fetch_files(self._run, self._kept_in)
    if self._run.data != before.data:
      with self._rule.abandonable():
        task = self._given_task
        self._has_own_data = _prepare_data(self._run, task, self._me)
    return self._context(root, peers)

  def _context(
    self, root: pathlib.Path | None, peers: group.Peers
  ) -> island_role.Context:
    """Returns the context of an incarnation that writes below the folder `root`."""
    me, run = self._me, self._run
    process.on_signals(me.leave.append)
    with self._rule.abandonable():
      task = _task(run, self._given_task)
    identity = checkpoints.identity(run, me.access.run_id)
    has_followed = run.branch.identity != self._first_branch
    # Each branch that the island follows gets a folder of its own.
    folder = root and following.folder_for(
      run, root, identity, has_followed=has_followed
    )
    keeps_model = False
    if folder and self._can_keep_model():
      with self._rule.abandonable():  # It may download a base model.
        keeps_model = local_files.record(
          me.with_own_base(run), task, folder, self._files, identity
        )
    self._rule.endpoint = me.watched(self._endpoint, run, keeps_model)
    return island_role.Context(
      run=run,
      task=task,
      index=self._index,
      workdir=folder,
      endpoint=self._rule.endpoint,
      clock=RealClock(),
      run_id=me.access.run_id,
      should_leave=self._should_leave,
      compiling=self._rule.abandonable(),
      on_step=self._rule.on_step,
      on_training=self._rule.watchdog.watch,
      is_outage=self._is_outage,
      peers=peers,
      has_own_data=self._has_own_data,
      is_invited=bool(me.access.name),
      supplied=self._files,
      fetch_model_state=me.fetch_model_state,
    )

  def _can_keep_model(self) -> bool:
    """Returns whether `load` and `export` could use this island's folder later."""
    run = self._run
    # The model comes from a checkpoint, which is found by the island's index.
    saves = (
      run.checkpoint.every_s
      and run.launch.island_checkpoints
      and self._index >= 0
    )
    # The folder must not name a task factory that this user has not imported.
    has_runs_task = self._given_task is None or not extensions.is_path(run.task)
    return bool(self._kept_in and saves and has_runs_task)


def _prepare_data(
  run: RunConfig, task: Task | None, me: _Participant
) -> bool | None:
  """Tokenizes this host's data, and returns whether it differs from the run's."""
  user_code.load(_needed_code(run, task))
  me.find_data(run)
  if task is None:
    corpus.check_present(run)
  own = user_objects.with_reader_of(run, task or assembly.make_task(run))
  return start_up.prepare_data(
    run, own, 'this island', me.run_fingerprint, is_invited=bool(me.access.name)
  )


def _task(run: RunConfig, task: Task | None) -> Task:
  """Imports an island's code, and returns `task` or else the run's own.

  An import may start JAX, so the island's processes must have met before.
  """
  user_code.load(_needed_code(run, task))
  if task:
    own = user_objects.with_reader_of(run, task)
    pooled = assembly.with_workers(run, own)
    # Without data-parallel workers, its batches are regrouped for this island.
    return regrouping.fit(run, own) if pooled is own else pooled
  made = assembly.make_task(run)
  assembly.check_batch(run, made)
  return assembly.with_workers(run, made)


def _warn_of_ignored_settings(
  run: RunConfig, task: Task | None, index: int
) -> None:
  texts = regrouping.warnings(run, task) if task else []
  if run.launch.unequal and index < 0:
    texts.append('launch.unequal has no effect on an island without an index')
  for text in texts:
    logs.tell(logs.WARNING, text)


@restoring()
def evaluate(
  address: str = '',
  token_file: locations.Location = '',
  *,
  invite: str | pathlib.Path = '',
  workdir: locations.Location | None = None,
  given: overrides.Given = (),
) -> int:
  """Follow the run at an address and measure it, to its end.

  Args:
    address: HOST:PORT of the syncer.
    token_file: with the run's token.
    invite: An invitation's file, in place of those two.
    workdir: for metrics/evaluator.jsonl; None: a temporary one.
    given: as for `join`.

  Raises:
    UserError: the address, the token, a setting or the layout does not fit.
  """
  with _Participant(address, token_file, invite, given) as me:
    endpoint, run = me.connect(evaluator_role.as_measured)
    user_code.load(_needed_code(run))
    me.fetch_files(
      run
    )  # They stand in for the run's paths until `me` is closed.
    staged = me.enter_context(writing.staged(workdir, EVALUATOR))
    folder = staged or pathlib.Path(
      me.enter_context(tempfile.TemporaryDirectory())
    )
    me.find_data(run)
    corpus.check_present(run)
    task = start_up.evaluation_task(run)
    evaluation = evaluator_role.open_evaluation(
      run,
      task,
      folder,
      me.watched(endpoint, run),
      exported=False,
      on_row=lambda row: print(json.dumps(row), flush=True),  # noqa: T201
    )
    me.callback(evaluation.close)
    evaluation.keeps_best &= staged is not None
    stop = me.leave
    process.on_signals(stop.append)
    evaluation.begin()
    code = _wait_for_end(evaluation, stop, run.sync.limits.alone_s)
    evaluation.finish(should_stop=lambda: stop or code)
    if RunDir(
      folder
    ).summary.exists():  # The syncer wrote it before this result.
      with contextlib.redirect_stdout(sys.stderr):
        report.close_books(folder)
  me.raise_if_refused()
  return code


def _wait_for_end(
  evaluation: evaluator_role.Evaluation, stop: list[str], alone_s: float
) -> int:
  """Returns an exit code once the run is over, stopped or out of reach."""
  connected_at = time.monotonic()
  while not stop and not evaluation.is_over:
    if evaluation.is_connected:
      connected_at = time.monotonic()
    elif time.monotonic() - connected_at > alone_s:
      logs.tell(
        logs.WARNING,
        f'the syncer has been unreachable for {logs.duration_text(alone_s)}; '
        'if the run has ended, `diloco-jax evaluate` evaluates its model',
      )
      return EXIT_RESTART
    time.sleep(LOOK_EVERY_S)
  return 0
