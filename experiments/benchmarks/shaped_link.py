"""Measures a late join and a network partition on a link that the kernel shapes.

  sudo unshare --net python -m experiments.benchmarks.shaped_link

It needs `tc` and ten minutes. Three `connect` loops exchange 25 M parameters in
int4. The third joins late without the initial parameters, over a link with 1.3
times its steady traffic, and is later cut off for three periods. The simulator
then repeats both faults. The results go to shaped_link.json.
"""

import json
import os
import pathlib
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time

import jax
import numpy as np
import optax

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import launch
from diloco_jax.chaos import plan
from diloco_jax.planner import links
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.method import layout
from diloco_jax.runtimes.virtual.engine.compute import ComputeSettings
from diloco_jax.runtimes.virtual.engine.network import LinkSpeed
from diloco_jax.runtimes.virtual.engine.network import NetworkSettings
from diloco_jax.runtimes.virtual.engine.scenario import Scenario
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.telemetry.event_log import tape

PERIOD = 12  # In steps of one second, each with one merge.
TENSOR = 1 << 21
INT4 = 4.125 / 32
RATE = 1.3 * TENSOR * INT4  # Float32 values per second.
FAR, FAR_HOST = 2, '127.0.0.2'
# These times count merges.
JOIN, CUT, HEAL, END = (PERIOD * x for x in (2, 21, 24, 40))


def shell(command: str) -> None:
  subprocess.run(command.split(), check=True)


def set_queues(limit_bytes: int) -> None:
  for way in (1, 2):
    shell(f'tc qdisc replace dev lo parent 1:{way} bfifo limit {limit_bytes}')


def shape() -> None:
  if [name for _, name in socket.if_nameindex()] != ['lo']:
    sys.exit('Run this in a new network namespace.')
  shell('ip link set lo up mtu 1500 gso_max_segs 1')
  shell('tc qdisc add dev lo root handle 1: htb')
  rate = f'rate {32 * RATE * links.TCP_OVERHEAD:.0f}bit burst 30k cburst 30k'
  for way, end in enumerate(('dst', 'src'), 1):
    shell(f'tc class add dev lo parent 1: classid 1:{way} htb {rate}')
    match = f'protocol ip u32 match ip {end} {FAR_HOST}'
    shell(f'tc filter add dev lo parent 1: {match} flowid 1:{way}')
  set_queues(150_000)


def parameters(seed: int) -> dict[str, np.ndarray]:
  rng = np.random.default_rng(seed)
  return {f'w{k}': rng.random(TENSOR, np.float32) for k in range(PERIOD)}


def train(workdir: pathlib.Path, index: int) -> None:
  port = (workdir / 'syncer.address').read_text().strip().rpartition(':')[2]
  update = jax.device_put(optax.tree.scale(1e-3, parameters(2)))
  state = optax.ScaleByAdamState(np.int32(0), update, update)
  island = diloco_jax.connect(
    f'{FAR_HOST if index == FAR else "127.0.0.1"}:{port}',
    parameters(int(index == FAR)),
    token=(workdir / 'token').read_text().strip(),
    index=index,
    extra=state,
  )
  step = jax.jit(optax.apply_updates, donate_argnums=0)
  due = time.monotonic()
  while not island.should_stop:
    island.step(step(island.params, update), tokens=1, loss=1.0, extra=state)
    due += 1
    time.sleep(max(0, due - time.monotonic()))


def presence(lines) -> list[bool]:
  """Returns for each merge whether the far island was in it."""
  merges = (x for x in lines if x['kind'] == 'merge')
  return [any(island == FAR for island, *_ in x['inputs']) for x in merges]


def by_period(present: list[bool]) -> list[int]:
  return [sum(present[k : k + PERIOD]) for k in range(0, END, PERIOD)]


def recovery(merges: list[int]) -> dict[str, object]:
  """An island has recovered after the last period in which it misses a merge."""

  def periods(begin: int, end: int) -> int:
    counts = merges[begin // PERIOD : end // PERIOD]
    return max(k for k, count in enumerate(counts, 1) if count < PERIOD)

  return {
    # The partition also hits the rounds that are open when it begins.
    'periods_after_joining': periods(JOIN, CUT - PERIOD),
    'periods_after_healing': periods(HEAL, END),
    'merges': merges,
  }


def simulated(run: config_lib.RunConfig) -> list[bool]:
  near = LinkSpeed(0.001, 0.0, 0.0)
  network = NetworkSettings(
    queued=True,
    upload_ratio=INT4,
    download_ratio=INT4,
    state_ratio=1.0,
    keepalive_s=2 * run.launch.transport.keepalive_s,
    links=(near, near, LinkSpeed(0.001, RATE, RATE)),
  )
  cut = plan.Fault(CUT, plan.PARTITION, FAR, lasts=HEAL - CUT)
  settings = layout.layout(run, parameters(0)).settings
  world = World(
    Scenario(0, settings, ComputeSettings(), network, faults=(cut,))
  )
  world.kernel.after(JOIN, lambda: world.launch(FAR))
  world.run(END + PERIOD)
  return presence(world.tape.lines)


def conduct(run: config_lib.RunConfig, workdir: pathlib.Path) -> None:
  def start(index: int) -> None:
    threading.Thread(target=train, args=(workdir, index), daemon=True).start()

  def wait_for(merges: int) -> list[bool]:
    path = RunDir(workdir).syncer_tape
    while len(present := presence(tape.iterate_tape(path))) < merges:
      time.sleep((merges - len(present)) / 2)
    return present

  while not (workdir / 'syncer.address').exists():
    time.sleep(0.2)
  start(0)
  start(1)
  wait_for(JOIN)
  start(FAR)
  wait_for(CUT)
  set_queues(1)  # No packet fits.
  wait_for(HEAL)
  set_queues(150_000)
  real = recovery(by_period(wait_for(END)))
  text = json.dumps(
    {'real': real, 'simulated': recovery(by_period(simulated(run)))}
  )
  pathlib.Path(__file__).with_suffix('.json').write_text(text + '\n')
  print(text, flush=True)
  os.kill(os.getpid(), signal.SIGINT)


def main() -> None:
  shape()
  config = config_lib.default_config()
  config.islands = 2
  config.steps = 10_000
  config.sync.islands_max = 3
  config.sync.fragments = config.sync.period = PERIOD
  config.sync.upload = config.sync.download = 'int4'
  config.launch.address = '0.0.0.0'
  config.metrics.status_port = -1
  run = config_lib.resolve(config)
  with tempfile.TemporaryDirectory() as folder:
    workdir = pathlib.Path(folder, 'run')
    threading.Thread(target=conduct, args=(run, workdir), daemon=True).start()
    launch.serve(run, workdir, params=parameters(0))


if __name__ == '__main__':
  main()
