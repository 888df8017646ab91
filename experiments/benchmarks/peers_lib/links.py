"""Gives each worker a network namespace, behind a link that the kernel shapes."""

import subprocess

from experiments.benchmarks.peers_lib import spec as spec_lib

_QUEUE = 'burst 64kb latency 50ms'


def _run(command: str) -> None:
  subprocess.run(command.split(), check=True)


def _connect(spec: spec_lib.Spec, index: int) -> list[str]:
  holder = subprocess.Popen(
    ['unshare', '--net', '--uts', 'sh', '-c', 'echo; exec sleep infinity'],
    stdout=subprocess.PIPE,
  )
  holder.stdout.readline()
  inside = f'nsenter --target {holder.pid} --net --uts'
  port, shaper = (
    f'port{index}',
    f'root tbf rate {spec.shape.link_mbps}mbit {_QUEUE}',
  )
  _run(f'ip link add {port} type veth peer name eth0 netns {holder.pid}')
  _run(f'ip link set {port} master switch up')
  _run(f'tc qdisc add dev {port} {shaper}')
  _run(f'{inside} hostname {spec.host(index)}')  # torchft advertises this name.
  _run(f'{inside} ip address add {spec.host(index)}/24 dev eth0')
  _run(f'{inside} ip link set eth0 up')
  _run(f'{inside} ip link set lo up')
  _run(f'{inside} tc qdisc add dev eth0 {shaper}')
  return [*inside.split(), 'env', 'GLOO_SOCKET_IFNAME=eth0']


def set_up(spec: spec_lib.Spec) -> list[list[str]]:
  """Returns what precedes each worker's command. Call it in a trial's namespaces."""
  if not spec.shape.link_mbps:
    return [[]] * spec.shape.workers
  _run('ip link add switch type bridge')
  _run(f'ip address add {spec.host()}/24 dev switch')
  _run('ip link set switch up')
  return [_connect(spec, k) for k in range(spec.shape.workers)]
