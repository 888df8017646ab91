"""`slurm`: submits a run, resumes it, shows its jobs or cancels them."""

from collections.abc import Iterator, Sequence
import contextlib
import dataclasses
import math
import os
import pathlib
import shlex
import time

from diloco_jax.config import resume
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.launch.slurm import hosts
from diloco_jax.launch.slurm import jobs
from diloco_jax.launch.slurm import requests
from diloco_jax.launch.slurm import succession
from diloco_jax.launch.slurm import supervision
from diloco_jax.planner import estimate
from diloco_jax.planner import footprint
from diloco_jax.planner import sizing
from diloco_jax.run_dir import RunDir
from diloco_jax.run_dir import island_name
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.directory import report
from diloco_jax.telemetry import logs

GPU_RUNTIME_GIB = 12  # An allowance for CUDA and its compiler; not measured.
STOP_TIMEOUT_S = 600.0


@contextlib.contextmanager
def _as_user_error(what: str) -> Iterator[None]:
  try:
    yield
  except jobs.SlurmError as e:
    raise UserError([Problem(what, str(e), '', '')]) from e


def _sizes(
  run: RunConfig, options: requests.Options
) -> tuple[sizing.Needs, int]:
  """Returns the needs of the syncer's job, and the GiB of an island's node."""
  user_code.load(user_code.named(run))
  task, gpus = assembly.make_task(run), options.gpu_count * options.nodes
  preparation.check_inputs(task)
  reader = Reader(task)
  if gpus and reader.text is not None and reader.is_demo:
    logs.tell(
      logs.WARNING,
      'data.path is not set, so the GPUs would train on the source code of '
      "Python's standard library",
    )
  plan = (
    estimate.local_plan(run, task, 0)
    if not gpus
    else (estimate.slice_plan(run, task, gpus))
  )
  island = sizing.HEADROOM * footprint.peaks(plan).island / sizing.GIB
  runtime = sizing.SYSTEM_GIB + (GPU_RUNTIME_GIB if gpus else 0)
  return sizing.needs(plan), math.ceil(island) + runtime


def submit(
  run: RunConfig,
  workdir: pathlib.Path,
  options: requests.Options,
  words: Sequence[str],
  *,
  dry_run: bool = False,
  supervises: bool = False,
) -> int:
  """Starts or resumes a run, and returns the exit code.

  Args:
    run: The configuration.
    workdir: The run directory, which all nodes share.
    options: The resources of the jobs.
    words: The flags of the command, which the syncer's job repeats.
    dry_run: Only print the jobs.
    supervises: This process is the syncer's job.

  Raises:
    UserError: The run or its jobs are refused.
  """
  options, queue = requests.completed(options, run), jobs.Queue(workdir)
  queue.select_cluster(requests.cluster(options))
  mesh = dataclasses.replace(run.mesh, processes=options.nodes)
  run = dataclasses.replace(run, mesh=mesh)
  needs, island_gib = _sizes(resume.resumed(run, workdir), options)
  own = [x for x in words if x.lstrip('-') not in ('supervise', 'dry_run')]
  syncer = requests.syncer(options, needs.head_gib, own, needs.head_cores)
  if supervises:
    cluster = hosts.SlurmHosts(queue, options, island_gib)
    return supervision.supervise(run, workdir, queue, cluster, syncer)
  syncer = succession.chained(syncer, queue, run.launch.restart)
  name = island_name(0)
  role = ('island', f'--workdir={workdir}', '--index=0', '--detached')
  log = RunDir(workdir).log(name)
  island = requests.island(options, island_gib, queue, name, role, log)
  if dry_run:
    for note, request in (
      ('This command submits:', syncer),
      (f'That job submits {run.island_count} like this one:', island),
    ):
      command = shlex.join(queue.command(request))
      print(f"# {note}\n{command} <<'JOB'\n{request.script}JOB\n")  # noqa: T201
    return 0
  print(report.is_done(run, workdir) or _submitted(queue, syncer, island))  # noqa: T201
  return 0


def _submitted(
  queue: jobs.Queue, syncer: jobs.Request, island: jobs.Request
) -> str:
  """Submits the syncer's job unless it is there, and describes the jobs."""
  with _as_user_error('Slurm'):
    listed = queue.jobs()
  lines = ['the run is already in the queue, so these flags were not applied:']
  if not any(
    x.role == syncer.role and x.state != jobs.COMPLETING for x in listed
  ):
    with _as_user_error("an island's job"):
      queue.check(island)
    with _as_user_error("the syncer's job"):
      queue.check(syncer)
      number = queue.submit(syncer)
      queue.select_cluster(os.environ.get('SLURM_CLUSTERS', ''), records=True)
    lines = [f'submitted job {number}, which starts the islands']
  lines += [f'  {x.number} {x.role} {x.state} {x.reason}' for x in listed]
  log = shlex.quote(str(queue.folder / f'{syncer.role}.log'))
  lines.append(f'follow it with `tail -F {log}`, or stop it with --cancel')
  return '\n'.join(lines)


def cancel(workdir: pathlib.Path, *, dry_run: bool = False) -> int:
  """Stops a run gracefully, and returns once all of its jobs are cancelled."""
  queue = jobs.Queue(workdir)
  queue.select_cluster()
  with _as_user_error('Slurm'):
    listed = queue.jobs()
    numbers = ' '.join(str(x.number) for x in listed)
    if dry_run or not listed:
      print(f'the jobs of {workdir}: {numbers or "none"}')  # noqa: T201
      return 0
    if waiting := [str(x.number) for x in listed if x.state == jobs.PENDING]:
      jobs.call('scancel', '--quiet', *waiting)
    for job in listed:
      if job.role == requests.SYNCER and job.state == jobs.RUNNING:
        print('waiting for the run to save its model', flush=True)  # noqa: T201
        jobs.call(
          'scancel', '--quiet', '--batch', '--signal=INT', str(job.number)
        )
        deadline = time.monotonic() + STOP_TIMEOUT_S
        while queue.state(job.number) and time.monotonic() < deadline:
          time.sleep(1)
    supervision.cancel_others(queue)
  print(f'cancelled {numbers}; the same command without --cancel resumes')  # noqa: T201
  return 0
