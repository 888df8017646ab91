"""A real Slurm cluster on this machine, in a network namespace of its own.

The namespace has only a loopback interface, so nothing else can reach it.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import time

PROGRAMS = (
  'slurmctld',
  'slurmd',
  'munged',
  'sbatch',
  'unshare',
  'nsenter',
  'ip',
)
IS_AVAILABLE = os.geteuid() == 0 and all(map(shutil.which, PROGRAMS))
WHY_NOT = (
  "needs root, and Debian's slurmctld, slurmd, slurm-client and iproute2"
)

CONFIG = """
ClusterName=test
SlurmctldHost=localhost(127.0.0.1)
SlurmUser=root
AuthInfo=socket={folder}/munge.socket
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool_%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd_%n.pid
SlurmdParameters=config_overrides
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=sched_interval=1,batch_sched_delay=0
ReturnToService=2
GresTypes=gpu
NodeName=DEFAULT CPUs=32 RealMemory=99000
{nodes}
PartitionName=main Nodes=ALL Default=YES State=UP
"""


def wait_for(condition, what, timeout_s=400):
  """Returns the first true value of `condition`."""
  deadline = time.monotonic() + timeout_s
  while not (found := condition()):
    assert time.monotonic() < deadline, f'timed out waiting for {what}'
    time.sleep(0.5)
  return found


class Cluster:
  """Each of its nodes claims to have one GPU."""

  def __init__(self, folder, nodes=1):
    self.folder = folder
    self.environment = {**os.environ, 'SLURM_CONF': str(folder / 'slurm.conf')}
    self._names = [f'n{k}' for k in range(nodes)]
    self._daemons = []
    self._inside = []

  def __enter__(self):
    folder = self.folder
    (folder / 'state').mkdir(parents=True)
    nodes = '\n'.join(
      f'NodeName={name} NodeHostname=localhost NodeAddr=127.0.0.1 '
      f'Port={7000 + k} Gres=gpu:1'
      for k, name in enumerate(self._names)
    )
    (folder / 'slurm.conf').write_text(
      CONFIG.format(folder=folder, nodes=nodes)
    )
    (folder / 'gres.conf').write_text('Name=gpu File=/dev/null\n')
    (folder / 'munge.key').write_bytes(os.urandom(128))
    (folder / 'munge.key').chmod(0o600)
    with contextlib.ExitStack() as undo:
      undo.callback(self._stop)
      files = ('socket', 'key-file', 'pid-file', 'seed-file', 'log-file')
      options = [
        f'--{x}={folder}/munge.{x.removesuffix("-file")}' for x in files
      ]
      # With only 127.0.0.1, glibc would resolve no address for Slurm.
      up = 'ip link set lo up && ip addr add 127.0.0.2/8 dev lo && exec "$@"'
      munged = 'munged', '--foreground', '--force', *options
      self._start('munged', 'unshare', '--net', 'sh', '-c', up, 'sh', *munged)
      wait_for((folder / 'munge.socket').exists, 'munged', 30)
      self._inside = ['nsenter', f'--target={self._daemons[0].pid}', '--net']
      self._start('slurmctld', 'slurmctld', '-D')
      for name in self._names:
        self._start(name, 'slurmd', '-D', '-N', name)
      idle = ['idle'] * len(self._names)
      wait_for(
        lambda: self.run('sinfo', '-hN', '-o%T').stdout.split() == idle,
        'nodes',
        90,
      )
      undo.pop_all()
    return self

  def __exit__(self, *_):
    try:
      self.run('scancel', '--user=root', '--state=PENDING')
      self.run('scancel', '--user=root', '--signal=KILL')
      wait_for(lambda: not self.jobs(), 'the end of all jobs', 90)
    finally:
      self._stop()

  def _start(self, name, *words):
    with (self.folder / f'{name}.out').open('ab') as log:
      self._daemons.append(
        subprocess.Popen(
          [*self._inside, *words], env=self.environment,
          stdin=subprocess.DEVNULL, stdout=log, stderr=log,
        )
      )  # fmt: skip

  def _stop(self):
    for daemon in reversed(self._daemons):
      daemon.kill()
      daemon.wait()

  def run(self, *words):
    return subprocess.run(
      [*self._inside, *map(str, words)], env=self.environment,
      capture_output=True, text=True, check=False, timeout=700,
    )  # fmt: skip

  def launch(self, *flags):
    return self.run(sys.executable, '-m', 'diloco_jax', 'slurm', *flags)

  def jobs(self, *flags):
    """Returns (number, role, state) of each job in the queue."""
    text = self.run('squeue', '-h', '-o%i %j %T', *flags).stdout
    rows = (x.split() for x in text.splitlines())
    return [(x, name.rpartition('-')[2], state) for x, name, state in rows]

  def running(self, role):
    """Returns the number of the running job with this role, or None."""
    found = (x[0] for x in self.jobs() if x[1:] == (role, 'RUNNING'))
    return next(found, None)
