"""What Ray keeps on a node: it starts processes there, and says how they end.

Ray carries orders and exit codes only; tensors keep to the run's own wire.
"""

import os
import pathlib
import subprocess

from diloco_jax.runtimes.processes import hosts
from diloco_jax.version import SOURCE


class Starter:
  """An actor that holds the resources of one process, one after the other."""

  def __init__(self) -> None:
    self._processes: dict[int, subprocess.Popen[bytes]] = {}

  def where(self) -> tuple[str, str]:
    """The id and the IP address of its node."""
    import ray

    node = ray.get_runtime_context().get_node_id()
    return node, ray.util.get_node_ip_address()

  def free_port(self, host: str) -> int:
    return hosts.free_port(host)

  def start(
    self, order: hosts.Order, environment: dict[str, str], folder: str
  ) -> int:
    """Start a process; it ends with this actor.

    Args:
      order: which.
      environment: its variables, in place of those of this node.
      folder: that relative paths start from, where the node has it.

    Returns:
      Its process id.
    """
    source = str(SOURCE)
    paths = [source, *filter(None, [os.environ.get('PYTHONPATH')])]
    process = hosts.start_here(
      order._replace(words=(*order.words, '--tied')),
      {'PYTHONPATH': os.pathsep.join(paths), **environment},
      folder if pathlib.Path(folder).is_dir() else None,
    )
    self._processes[process.pid] = process
    return process.pid

  def wait(self, pid: int) -> int:
    """Until the process has ended; returns its code, as Popen does."""
    return self._processes[pid].wait()

  def signal(self, pid: int, number: int) -> None:
    self._processes[pid].send_signal(number)
