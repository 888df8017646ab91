"""Chooses the runtime and the hosts of `train`, unless the run is one program."""

from collections.abc import Iterator
import contextlib
import pathlib
import signal

import jax

from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import UserError
from diloco_jax.host import accelerators
from diloco_jax.roles import process
from diloco_jax.runtimes import execution as execution_lib
from diloco_jax.runtimes import running
from diloco_jax.runtimes.execution import Execution
from diloco_jax.runtimes.processes import gpu_host
from diloco_jax.runtimes.processes import hosts as hosts_lib
from diloco_jax.runtimes.processes import ray_hosts
from diloco_jax.runtimes.processes import runtime as processes
from diloco_jax.status import serving
from diloco_jax.telemetry import logs
from diloco_jax.training import platforms


def train(run: RunConfig, workdir: pathlib.Path) -> int:
  """Runs `train`, and returns the exit code. It needs the main thread."""
  name = run.launch.runtime
  if name == 'virtual':
    platforms.require()
    process.choose_log(run, 'launcher', 0)
    logs.tell('virtual', 'training in virtual time; all times are simulated')
    command = execution_lib.Command(_serving_if_possible)
    return execution_lib.execute(
      running.make_runtime(name), run, None, workdir, command
    )
  with contextlib.closing(_hosts(run)) as hosts:
    # The notice of a preemption shuts a run down gracefully, as Ctrl-C does.
    signal.signal(signal.SIGTERM, process.interrupt)
    if name not in running.RUNTIMES:
      return processes.train_on(run, workdir, hosts)
    command = processes.command(hosts)
    return execution_lib.execute(
      running.make_runtime(name), run, None, workdir, command
    )


@contextlib.contextmanager
def _serving_if_possible(execution: Execution) -> Iterator[None]:
  """Lets a virtual run go on without its status page."""
  with contextlib.ExitStack() as stack:
    try:
      stack.enter_context(serving.serving(execution.run, execution.folder))
    except UserError as error:
      logs.tell(logs.WARNING, f'there is no status page: {error}')
    yield


def _hosts(run: RunConfig) -> hosts_lib.Hosts:
  by_ray = run.launch.runtime == 'ray'
  for text in () if by_ray else gpu_host.warnings(run):
    logs.tell(logs.WARNING, text)
  if run.launch.runtime == 'threads':
    platforms.require()
    return hosts_lib.Hosts()
  gpus = () if by_ray else accelerators.gpus()
  if not by_ray and not gpus:
    accelerators.check_tpus()
    return hosts_lib.Hosts()
  jax.config.update('jax_platforms', 'cpu')  # devices are for islands
  return ray_hosts.connect(run) if by_ray else gpu_host.GpuHost(gpus, run)
