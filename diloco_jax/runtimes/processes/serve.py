"""`syncer`: a syncer on its own, in one or several shards.

Islands join it from anywhere. One is this process; several are processes that
this one starts, and starts again when they die.
"""

import contextlib
import dataclasses
import math
import pathlib
import re
import shlex
import signal
import socket
from typing import Any

import jax

from diloco_jax.config import resume
from diloco_jax.config import serialization
from diloco_jax.config import tasks
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import disk
from diloco_jax.host.fs import mirrors
from diloco_jax.island.own_loop import placement
from diloco_jax.migrations.settings import FIRST_TENSORS
from diloco_jax.protocol.settings import TERMINATED
from diloco_jax.pytrees import PyTree
from diloco_jax.roles import process
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import monitoring
from diloco_jax.runs.assembly import shards
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.directory import discovery
from diloco_jax.runs.directory import listening as listening_lib
from diloco_jax.runs.directory import prepare
from diloco_jax.runs.directory import report
from diloco_jax.runtimes.processes import child
from diloco_jax.runtimes.processes import first_model
from diloco_jax.runtimes.processes import hosts
from diloco_jax.runtimes.processes import supervision
from diloco_jax.runtimes.processes.processes import STOP_TIMEOUT_S
from diloco_jax.runtimes.processes.processes import SYNCER
from diloco_jax.runtimes.processes.processes import Processes
from diloco_jax.runtimes.processes.supervisor import Supervisor
from diloco_jax.sites import advertising
from diloco_jax.sites import console
from diloco_jax.sites import restoring
from diloco_jax.status import serving
from diloco_jax.tasks.parameters_only import ParametersOnly
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis.live_reader import RunView
from diloco_jax.telemetry.process_table import EXIT_PREEMPTED
from diloco_jax.telemetry.process_table import ProcessTable
from diloco_jax.training import validation

_PREEMPTED = 'preempted'  # The syncer has ended, and the run has not.


def serve(
  run: RunConfig,
  workdir: pathlib.Path,
  task: Any = None,
  *,
  params: PyTree = None,
  advertise: str = '',
  replicated: bool | None = None,
) -> int:
  """To the end of the run; returns the exit code.

  Args:
    run: the configuration.
    workdir: the run folder.
    task: of which `init` alone is asked; None: the one that `run` names.
    params: The initial parameters, in place of those of `task.init`. A syncer
      of one shard needs no task besides them.
    advertise: HOST:PORT as other machines reach this one. It turns on
      invitations, and is remembered when the run is resumed.
    replicated: Whether `params` have a leading device axis, as for `pmap`.

  Raises:
    UserError: the configuration, the folder or the port cannot be used.
  """
  if run.is_one_program:
    got = f'{run.launch.runtime}, which has no syncer'
    raise UserError(
      [Problem('launch.runtime', got, '', 'use `diloco-jax train`')]
    )
  if task is not None and run.sync.shards > 1:
    expected = '1 with a task that is an object'
    fix = 'name it in the configuration: other processes must find it'
    raise UserError(
      [Problem('sync.shards', str(run.sync.shards), expected, fix)]
    )
  before = advertising.recorded(workdir).get('address', '').partition(',')[0]
  if advertise := advertise or before:
    run = advertising.listening(run, workdir, advertise)
    may_declare = task is None or Reader(task).is_declared
    if may_declare and not RunDir(workdir).config.exists():
      run = advertising.with_room(run)
  given = tuple(x for x in run.given if x not in advertising.LISTENING)
  run = dataclasses.replace(run, given=given)
  if params is not None:
    params = _one_replica(resume.resumed(run, workdir), params, replicated)
  elif task is None and run.task == tasks.CONNECT and not run.branch_from:
    run = _with_model(run, workdir, advertise)
  own = None
  needs_named_task = (
    run.sync.shards > 1 and run.task != tasks.CONNECT
  ) or extensions.is_path(run.task)
  if task is None and params is not None and not needs_named_task:
    task = own = ParametersOnly(params)
  prepared = prepare.prepare(
    run, workdir, task, has_islands=False, params=params
  )
  del params  # The run directory has them now.
  if own is not None:
    own.forget_values()
  return _serve(prepared, workdir, advertise)


def _serve(
  prepared: prepare.Prepared, workdir: pathlib.Path, advertise: str
) -> int:
  run, task = prepared.run, prepared.task
  try:
    if prepared.again:
      done = report.is_done(run, workdir)
      if done:
        print(done)  # noqa: T201
        return 0
      # The summary would still mark the run as complete.
      deferred.delete(RunDir(workdir).summary)
    if advertise:
      advertising.inherit(run, workdir, advertise)
      run = advertising.encrypted(run, workdir, advertise)
    if not mirrors.url_behind(workdir):  # A bucket counts its own rollbacks.
      restoring.notice(workdir, is_resumed=prepared.again)
    process.choose_log(run, 'syncer', 0)
    with monitoring.running(run, workdir), console.reporting(run, workdir):
      if run.sync.shards > 1:
        status_told = _serve_shards(run, workdir, task)
      else:
        status_told = _serve_alone(run, workdir, task)
      if status_told == _PREEMPTED:
        if not run.metrics.wandb_project:  # Two uploads would repeat rows.
          prepared.lock.release()
        report.close_books(workdir, report.INTERRUPTED)
        return EXIT_PREEMPTED
      return report.close_books(workdir, status_told)
  finally:
    prepared.lock.release()


def _one_replica(
  run: RunConfig, params: PyTree, replicated: bool | None
) -> PyTree:
  validation.check_params(params, 'params')
  if run.sync.tensors == FIRST_TENSORS and replicated is None:
    return params  # An older run has any device axis in its model.
  if not placement.replicas(params, replicated):
    return params
  return jax.tree.map(placement.first_replica, params)


def _with_model(
  run: RunConfig, workdir: pathlib.Path, advertise: str
) -> RunConfig:
  """Waits for the first island's model, unless the directory has one."""
  if RunDir(workdir).tensors.exists() or RunDir(workdir).syncer_tape.exists():
    return run
  if run.init_from:
    fix = 'omit it; the first island sends the initial parameters'
    raise UserError([Problem('task=connect', 'init_from', '', fix)])
  if RunDir(
    workdir
  ).config.exists():  # Invitations may have used its spare indices.
    lanes = serialization.load(workdir).sync.data_shards
    run = dataclasses.replace(
      run, sync=dataclasses.replace(run.sync, data_shards=lanes)
    )
  with prepare.without_model(run, workdir):
    if advertise:
      run = advertising.encrypted(run, workdir, advertise)
    if not mirrors.url_behind(workdir):
      restoring.notice(workdir, is_resumed=False)
    process.choose_log(run, 'syncer', 0)
    with contextlib.ExitStack() as listening:
      shards = [
        listening.enter_context(
          contextlib.closing(listening_lib.listen(run, workdir, k))
        )
        for k in range(run.sync.shards)
      ]
      for k, endpoint in enumerate(shards):
        RunDir(workdir).shard(k).root.mkdir(parents=True, exist_ok=True)
        disk.write_atomic(discovery.address_path(workdir, k), endpoint.address)
      mirrors.upload_soon(workdir)
      _invite(run, workdir, ','.join(x.address for x in shards))
      logs.tell('waiting', "waiting for the first island's model")
      first_model.receive(run, workdir, shards[0])
  return run


def _invite(run: RunConfig, workdir: pathlib.Path, address: str) -> None:
  if public := advertising.recorded(workdir).get('address'):
    logs.tell(
      'listening',
      f'syncer at {public}, with TLS, listening on {address}; invite each participant with\n  diloco-jax '
      f'invite --workdir={shlex.quote(str(workdir))} --name=NAME --out=FILE'
      + '\nand add --share_data to let it read your tokens'
      * bool(run.data_source),
      {'address': public},
    )
    return
  reachable = re.sub(
    r'(?<![^,])(0\.0\.0\.0|\[::\])', socket.gethostname(), address
  )
  code = user_code.flags(user_code.named(run, user_code.ISLAND_SETTINGS))
  files = [f'--token_file={RunDir(workdir).token}']
  if url := mirrors.url_behind(workdir):
    files = [f'--token_file={url}/{RunDir().token} --workdir={url} --index=K']
  if not run.launch.transport.tls:
    code.append('--config.launch.transport.tls=false')
  how = ' '.join(
    [f'python -m diloco_jax island --syncer={reachable}', *files, *code]
  )
  if run.task == tasks.CONNECT:
    token = f'open({str(RunDir(workdir).token)!r}).read()'
    how = f'diloco_jax.connect({reachable!r}, params, token={token})'
    if not run.launch.transport.tls:
      how += ', with a config= that has launch.transport.tls=False'
  if not run.launch.transport.tls:
    how += (
      '\nor, behind a proxy that ends TLS, with launch.transport.tls_ca in place of'
      ' that setting'
    )
  logs.tell(
    'listening',
    f'syncer at {address}; islands join it by\n  {how}',
    {'address': address},
  )


def _serve_alone(
  run: RunConfig, workdir: pathlib.Path, task: Any
) -> str | None:
  """In this process; returns the same as `_serve_shards`."""
  endpoint = listening_lib.listen(run, workdir)
  with contextlib.closing(endpoint), contextlib.ExitStack() as page:
    _invite(run, workdir, endpoint.address)
    reason = child.run_syncer(
      run,
      task,
      workdir,
      endpoint,
      on_made=lambda syncer: page.enter_context(
        serving.serving(run, workdir, serving.newest_rows(lambda: syncer.state))
      ),
    )
  return _PREEMPTED if reason == TERMINATED else None


class _Tied(hosts.Hosts):
  """Processes that die with this one, as a single syncer would.

  Islands then train on, and the same command takes the run up.
  """

  def start(self, order: hosts.Order) -> hosts.Started:
    return super().start(order._replace(words=(*order.words, '--tied')))


def _tell(text: str) -> None:
  logs.tell('launcher', text)


def _tell_decisions(view: RunView) -> None:
  view.poll()
  for line in view.take_decisions():
    logs.decide(line)


def _serve_shards(
  run: RunConfig, workdir: pathlib.Path, task: Any
) -> str | None:
  """A process for each; started again if it dies before the run is over.

  Returns:
    The run's status, where the folder does not tell.
  """
  clock = discovery.clock(workdir)
  processes = Processes(
    run,
    workdir,
    ProcessTable(RunDir(workdir).processes, clock.now),
    _tell,
    _Tied(),
  )
  view = RunView(workdir, shards=run.sync.shards)
  view.keep_up()
  view.take_decisions()  # A resumed run does not repeat its earlier events.
  supervisor = Supervisor(
    run, workdir, processes, view, _tell, only_syncers=True
  )
  stop: list[str] = []
  process.on_signals(stop.append)
  try:
    supervisor.start_syncers()
    address = ','.join(x() for x in discovery.addresses(run, workdir))
    _invite(run, workdir, address)
    with serving.serving(run, workdir):
      supervision.supervise(
        supervisor,
        alone_s=math.inf,  # Its islands are started elsewhere.
        after_check=lambda: _tell_decisions(view),
        should_stop=lambda: bool(stop),
      )
  finally:
    is_preempted = TERMINATED in stop and not supervisor.over
    supervisor.stop_syncers(signal.SIGTERM if is_preempted else signal.SIGINT)
    processes.stop(processes.running(SYNCER), STOP_TIMEOUT_S)
  is_whole = True
  try:
    shards.gather(run, task, workdir)
  except (OSError, ValueError) as error:
    is_whole = False
    _tell(f'there is no whole model: {error}')
  if is_preempted and not supervisor.has_lost_a_syncer:
    return _PREEMPTED
  failed = supervisor.has_lost_a_syncer or not (is_whole or stop)
  return report.FAILED if failed else None
