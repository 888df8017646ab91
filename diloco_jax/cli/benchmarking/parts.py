"""Runs one part of the benchmark in this process."""

from collections.abc import Collection, Iterator

import jax

from diloco_jax.cli.benchmarking import comparison
from diloco_jax.cli.benchmarking import results
from diloco_jax.cli.benchmarking import timing
from diloco_jax.cli.benchmarking import workload
from diloco_jax.config import user_code
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.models.options import XLA
from diloco_jax.planner import fitting
from diloco_jax.roles import multihost
from diloco_jax.runs.assembly import unused_settings
from diloco_jax.training import platforms
from diloco_jax.training import utilization
from diloco_jax.training import validation

TIMED_SHARE = 1 / 30  # Of the time limit, for the timed steps of each kernel.


def records(
  part: str,
  run: RunConfig,
  given: Collection[str],
  *,
  rank: int,
  coordinator: str,
  time_limit_s: float,
) -> Iterator[tuple[str, results.Record]]:
  """Yields each finding with its name as soon as it is known.

  Args:
    part: One of `results.PARTS`.
    run: The configuration.
    given: The paths of the settings on the command line.
    rank: The index of this process.
    coordinator: HOST:PORT of process 0, or '' if the platform knows it.
    time_limit_s: The limit of the whole benchmark.

  Raises:
    UserError: The config cannot be used on these devices.
  """
  _join(run, given, rank, coordinator)
  user_code.load(user_code.named(run))
  adjusted = fitting.adjustments(
    run, jax.device_count(), jax.process_count(), given
  )
  fitted = _without_files(fitting.replace(run, adjusted))
  work = workload.make(fitted)
  setup = _setup(work, adjusted)
  yield results.SETUP, setup
  if part == results.CHOSEN:
    unused_settings.warn(run, work.task)
  elif setup.attention in (None, XLA):
    got = f'{part}, but no fused kernel was chosen'
    raise UserError([Problem('--part', got, results.CHOSEN, '')])
  if part == results.COMPARISON:
    yield part, comparison.compare(work)
    return
  if part == results.PLAIN:
    work = comparison.plain(fitted)
  for found in timing.measure(work, TIMED_SHARE * time_limit_s):
    yield part, found


def _join(
  run: RunConfig, given: Collection[str], rank: int, coordinator: str
) -> None:
  """Waits for the other processes, if the command line asks for several."""
  is_wanted = coordinator or 'mesh.processes' in given
  processes = run.mesh.processes if is_wanted else 1
  fix = 'pass --config.mesh.processes=N and --coordinator on every host'
  if rank >= processes or (rank and not coordinator):
    expected = (
      f'a number below mesh.processes = {processes}, with a coordinator'
    )
    raise UserError([Problem('--rank', str(rank), expected, fix)])
  if processes > 1:
    multihost.initialize(multihost.Seat(rank, processes, coordinator))
  elif coordinator:
    raise UserError([Problem('--coordinator', 'one process', 'several', fix)])
  platforms.require()


def _without_files(run: RunConfig) -> RunConfig:
  """Returns a config that reads neither stored weights nor a tokenizer."""
  settings: dict[str, object] = {'init_from': ''}
  if getattr(run.data, 'mask_documents', False):
    settings['data.end_token'] = workload.END_TOKEN
  return fitting.replace(run, settings)


def _setup(work: workload.Workload, adjusted: dict[str, int]) -> results.Setup:
  kernel, reason = work.attention or (None, None)
  peak_tflops = work.run.mesh.peak_tflops
  return results.Setup(
    device_kind=jax.devices()[0].device_kind,
    devices=jax.device_count(),
    processes=jax.process_count(),
    peak_flops_per_s=utilization.mesh_peak(work.trainer, peak_tflops),
    adjusted=[f'--config.{path}={x}' for path, x in adjusted.items()],
    attention=kernel,
    attention_reason=reason,
    step_tokens=validation.batch_tokens(work.task, work.batch),
  )
