"""One process of a run, which `launch.role` starts.

Started by the launcher. It ends by itself when the run is over, on SIGTERM
politely, and when whoever started it is gone (its end of stdin closes).
"""

from collections.abc import Callable
import contextlib
import dataclasses
import faulthandler
import functools
import json
import os
import pathlib
import queue
import signal
import sys
import threading
import time
import types
from typing import TYPE_CHECKING, Any

from diloco_jax.config import overrides
from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import provenance
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import collector
from diloco_jax.host import heartbeat
from diloco_jax.host import own_flags
from diloco_jax.host import pinning
from diloco_jax.host.fs import disk
from diloco_jax.host.priority import aside
from diloco_jax.host.priority import give_way
from diloco_jax.protocol.settings import TERMINATED
from diloco_jax.roles import process
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import code as code_lib
from diloco_jax.runs.directory import discovery
from diloco_jax.runs.directory import listening
from diloco_jax.runtimes.processes import read_progress
from diloco_jax.runtimes.processes.processes import SPOIL
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import participants
from diloco_jax.telemetry import process_table
from diloco_jax.telemetry.jsonl import Row

if TYPE_CHECKING:
  from diloco_jax.tasks.base import Task


_FLAGS = (
  ('workdir', str, 'The run directory.'),
  ('index', -1, "The island's index, or the syncer's shard."),
  ('core', -1, 'The CPU core to which an island is pinned.'),
  (
    'address',
    '',
    "The syncer's address, in place of that in the run directory.",
  ),
  ('rank', 0, 'Its rank in an island of several processes.'),
  ('coordinator', '', 'The address of rank 0.'),
  ('crash', '', 'The points at which it is to crash.'),
  ('launched', float, 'When the launcher started it, on the wall clock.'),
  ('host', '', 'What a syncer listens on, in place of launch.address.'),
  (
    'tied',
    False,
    'A closed stdin means that only its parent has died, and kills it.',
  ),
  ('detached', False, 'It is a job of a scheduler, and outlives the launcher.'),
  (
    'final',
    False,
    'An evaluator evaluates only the exported model, on its own devices.',
  ),
  (
    'evaluates',
    False,
    'An island does the periodic evaluations, and its launcher the final one.',
  ),
  (
    'held',
    False,
    'After its imports, an island waits for an empty line on stdin.',
  ),
)


def _parse() -> types.SimpleNamespace:
  role, *words = sys.argv[1:] or ['']
  usage = (
    'python -m diloco_jax.launch.role syncer|island|evaluator --workdir=DIR'
  )
  args = own_flags.parse(
    _FLAGS, [role] if role.startswith('-') else words, usage
  )
  if role not in _ROLES or not args.workdir or args.settings:
    raise UserError([Problem('arguments', ' '.join(sys.argv[1:]), usage, '')])
  args.role, args.workdir = role, pathlib.Path(args.workdir)
  return args


def _watch_launcher(
  stop: Callable[[str], None], obey: Callable[[str], None] | None = None
) -> None:
  """Stop when the other end of stdin is closed: the launcher is gone.

  Args:
    stop: told so.
    obey: told each line that the launcher sends.
  """

  def watch() -> None:
    text = b''
    # The plain descriptor: a buffered reader would be locked at exit.
    while piece := os.read(0, 256):
      *whole, text = (text + piece).split(b'\n')
      for line in whole:
        if obey is not None:
          obey(line.decode(errors='replace'))
    stop('launcher_gone')

  threading.Thread(target=watch, name='launcher', daemon=True).start()


def _watch_syncer(
  workdir: pathlib.Path, alone_s: float, stop: Callable[[str], None]
) -> None:
  """Stops a job that would hold its devices while no syncer is running."""
  alive = heartbeat.Watch(RunDir(workdir).heartbeat('syncer', 0))

  def watch() -> None:
    while (alive.age_s() or 0) <= alone_s:
      time.sleep(1)
    stop('alone')

  threading.Thread(target=watch, name='launcher', daemon=True).start()


def run_syncer(
  run: Any,
  task: Any,
  workdir: pathlib.Path,
  endpoint: Any,
  on_made: Callable[[Any], None] | None = None,
  shard: int = 0,
) -> str:
  """A syncer in this process, to its end; returns why it ended."""
  from diloco_jax.host import threads
  from diloco_jax.roles.syncer import Syncer
  from diloco_jax.runs import assembly
  from diloco_jax.runs.corpus import data_check
  from diloco_jax.runs.directory import checkpoints
  from diloco_jax.sites import run_end
  from diloco_jax.sites.gate import Gate

  threads.serve_peers(run.island_count)

  def on_line(line: Row) -> None:
    if 'island' in line:
      (line,) = participants.named([line], workdir)
    logs.decide(line)

  syncer: Syncer | None = None
  endpoint = run_end.Announcer(
    endpoint, lambda: syncer.state if syncer else None, process.is_stopping
  )
  endpoint = gate = Gate(endpoint, workdir, discovery.clock(workdir))
  planned = assembly.layout(run, assembly.param_shapes(task, run.seed))
  if shard == 0:
    endpoint = data_check.AnsweringEndpoint(endpoint, workdir)
  with read_progress.shown(RunDir(workdir).reading('syncer', shard)):
    syncer = Syncer(
      planned,
      task,
      workdir=workdir,
      endpoint=endpoint,
      clock=discovery.clock(workdir),
      alive=RunDir(workdir).heartbeat('syncer', shard),
      tensorboard=run.metrics.tensorboard,
      run_id=checkpoints.run_id(discovery.read_token(RunDir(workdir).token)),
      on_line=on_line,
      shard=shard,
    )
  with contextlib.closing(syncer):
    gate.open(lambda: syncer.state)
    process.on_signals(syncer.stop)
    if on_made is not None:
      on_made(syncer)
    disk.write_atomic(discovery.address_path(workdir, shard), endpoint.address)
    return syncer.run()


def _configuration(workdir: pathlib.Path) -> RunConfig:
  """Reads the settings that the launcher has checked and written."""
  run = serialization.load(workdir)
  code_lib.allow_all(run, workdir)
  return run


def _syncer(args: types.SimpleNamespace) -> int:
  give_way()
  with collector.paused(freeze=True):
    from diloco_jax.runs import assembly

  run = _configuration(args.workdir)
  shard = max(0, args.index)
  process.choose_log(run, 'syncer', shard)
  endpoint = listening.listen(run, args.workdir, shard, args.host)

  def on_made(syncer: Any) -> None:
    if not args.tied:
      _watch_launcher(syncer.stop)

  reason = run_syncer(
    run,
    assembly.make_task(run, args.workdir),
    args.workdir,
    endpoint,
    on_made=on_made,
    shard=shard,
  )
  return process_table.EXIT_PREEMPTED if reason == TERMINATED else 0


def _evaluator(args: types.SimpleNamespace) -> int:
  """Evaluates until SIGTERM, and then the exported model on the whole set."""
  stop: queue.SimpleQueue[str] = queue.SimpleQueue()
  if not args.final:
    process.on_signals(stop.put)
    give_way()
  elif not (args.tied or args.detached):
    _watch_launcher(_end_now)
  # From now on it can be told; that it works it shows below.
  alive = heartbeat.Heartbeat(RunDir(args.workdir).heartbeat(args.role, 0))
  from diloco_jax.roles import evaluator as evaluator_role
  from diloco_jax.roles import start_up
  from diloco_jax.runs.saved_models import newest
  from diloco_jax.storage import parameters

  if args.final:
    run = _for_final_evaluation(args.workdir)
  else:
    run = evaluator_role.as_measured(_configuration(args.workdir))
  task = start_up.evaluation_task(run, alive.show)
  evaluation = evaluator_role.open_evaluation(run, task, args.workdir)
  if not args.final:
    evaluation.begin()
    while True:
      alive.show()
      with contextlib.suppress(queue.Empty):
        stop.get(timeout=heartbeat.EVERY_S)
        break
    if not newest.has_ended(args.workdir):  # Any model is an earlier one.
      evaluation.close()
      return 0
  model = parameters.load(RunDir(args.workdir).model, evaluation.param_shapes)
  evaluation.finish(model, should_stop=alive.show)  # It returns None.
  return 0


def _for_final_evaluation(workdir: pathlib.Path) -> RunConfig:
  """Returns the run with island 0's mesh if this process has accelerators."""
  import jax

  from diloco_jax.roles import evaluator as evaluator_role
  from diloco_jax.training import platforms

  platforms.require()
  run = _configuration(workdir)
  if jax.default_backend() == 'cpu':
    run = evaluator_role.as_measured(run)
  else:
    run = dataclasses.replace(run, mesh=overrides.of_island(run, 0).mesh)
  metrics = dataclasses.replace(
    run.metrics, eval_every_s=0.0, eval_every_steps=0
  )
  return dataclasses.replace(run, metrics=metrics)


def _load() -> None:
  """Import what takes long to import."""
  with collector.paused(freeze=True):
    from diloco_jax.roles import start_up  # noqa: F401


def _prepared_task(
  run: RunConfig,
  args: types.SimpleNamespace,
  alive: heartbeat.Heartbeat,
  leave: list[str],
) -> 'Task':
  """Returns an island's task, with its data tokenized and checked."""
  from diloco_jax.roles import start_up
  from diloco_jax.runs import assembly
  from diloco_jax.runs.corpus import data_check

  def on_progress() -> None:
    alive.show()  # A long preparation is not a hang.
    if leave:  # The next start resumes the preparation.
      sys.exit(0)

  task: Task = assembly.make_task(run)
  recorded = functools.partial(data_check.of_run, args.workdir)
  who = f'island {args.index}'
  start_up.prepare_data(run, task, who, recorded, on_progress)
  assembly.check_batch(run, task)
  return assembly.with_workers(run, task)


def _load_in_turn(args: types.SimpleNamespace, shares_core: bool) -> None:
  if args.held and args.index:  # The syncer and island 0 are needed first.
    aside(lambda: aside(_load))
  elif shares_core:
    aside(_load)
  else:
    _load()


def _of_island(shared: RunConfig, args: types.SimpleNamespace) -> RunConfig:
  run = overrides.of_island(shared, args.index)
  if not args.evaluates:
    return run
  metrics = dataclasses.replace(run.metrics, eval_on='island')
  return dataclasses.replace(run, metrics=metrics)


def _island(args: types.SimpleNamespace) -> int:
  shares_core = args.core >= 0
  _load_in_turn(args, shares_core)
  if args.held and not os.read(0, 1):
    return 0  # The launcher is gone.
  from diloco_jax.chaos import spoiling
  from diloco_jax.island.multihost import group
  from diloco_jax.roles import client
  from diloco_jax.roles import island as island_role
  from diloco_jax.roles import multihost
  from diloco_jax.roles import start_up
  from diloco_jax.runs import assembly
  from diloco_jax.runs.directory import checkpoints
  from diloco_jax.runs.identity.streams import Streams
  from diloco_jax.sites import following

  shared = _configuration(args.workdir)
  run = _of_island(shared, args)
  process.choose_log(run, 'island', args.index)
  address = args.address or discovery.addresses(run, args.workdir)
  token = discovery.read_token(RunDir(args.workdir).token)
  seat = multihost.Seat(args.rank, run.mesh.processes, args.coordinator)
  peers = multihost.gather(seat, token)
  if isinstance(peers, group.Link):
    task = assembly.with_workers(run, assembly.make_task(run))
    return start_up.follow(run, task, peers, shares_core, args.workdir)
  leave: list[str] = []
  opened = client.open_endpoint(address, token, run.launch.transport)
  if args.detached:  # The next launcher may announce other settings.
    opened = following.Following(opened, shared, ())
  endpoint = spoiling.SpoilingEndpoint(opened)

  def obey(line: str) -> None:
    command, _, count = line.partition(' ')
    if command == SPOIL:
      endpoint.spoil(int(count))

  if args.detached:
    _watch_syncer(args.workdir, run.sync.limits.alone_s, leave.append)
  elif not args.tied:
    _watch_launcher(leave.append, obey)
  process.on_signals(leave.append)
  run_dir = RunDir(args.workdir)
  alive = heartbeat.Heartbeat(run_dir.heartbeat(args.role, args.index))
  context = island_role.Context(
    run=run,
    task=_prepared_task(run, args, alive, leave),
    index=args.index,
    workdir=args.workdir,
    endpoint=endpoint,
    clock=discovery.clock(args.workdir),
    compiling=read_progress.shown(run_dir.reading(args.role, args.index)),
    on_ready=run_dir.ready(args.index).touch,
    should_leave=lambda: leave[0] if leave else '',
    on_step=alive.show,
    launched=args.launched,
    run_id=checkpoints.run_id(token),
    shares_core=shares_core,
    peers=peers,
    streams=Streams(args.workdir),
    evaluates_finally=not args.evaluates,
  )
  outcome = island_role.run_incarnation(context)
  fields = {'reason': outcome.reason, 'steps': outcome.steps}
  disk.write_atomic(run_dir.outcome(args.index), json.dumps(fields))
  text = f'island {args.index}: {outcome.reason} after {outcome.steps} steps'
  logs.tell('ended', text, fields)
  return start_up.exit_code(outcome.reason, has_launcher=True)


_ROLES = {'syncer': _syncer, 'island': _island, 'evaluator': _evaluator}


class _Patient:
  """A log that loses lines when the disk is full, instead of the process."""

  def __init__(self, stream: Any):
    self._stream = stream

  def write(self, text: str) -> int:
    with contextlib.suppress(OSError):
      self._stream.write(text)
      self._stream.flush()
    return len(text)

  def flush(self) -> None:
    with contextlib.suppress(OSError):
      self._stream.flush()

  def __getattr__(self, name: str) -> Any:
    return getattr(self._stream, name)


def _end_now(reason: str) -> None:
  """As a process ends whose machine is lost; another one takes its place."""
  del reason
  os.kill(os.getpid(), signal.SIGKILL)


def main() -> int:
  """Runs one role to its end."""
  faulthandler.enable()
  sys.stdout, sys.stderr = _Patient(sys.stdout), _Patient(sys.stderr)
  # Threads of the exchange may not keep the training thread from its core.
  sys.setswitchinterval(0.0005)
  try:
    args = _parse()
  except UserError as e:
    return process.told(e)
  present = heartbeat.Presence(args.workdir)
  if not args.detached:  # The next launcher adopts it, and must not wait.
    present.show()
  if args.tied:
    _watch_launcher(_end_now)
  if args.crash:
    from diloco_jax.chaos import crashing

    points = [crashing.parse(x) for x in args.crash.split(',')]
    crashing.arm(points, RunDir(args.workdir).runtime)
  if args.core >= 0:
    pinning.pin(args.core)
  try:
    with process.ending_at_once():
      provenance.fall_back_on(RunDir(args.workdir).provenance)
      return _ROLES[args.role](args)
  except Exception as e:
    return process.told(e)
