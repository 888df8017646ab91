"""The processes that `syncer.py` starts: a server, and islands that load it.

The islands' process starts the server. It then reads a number of merges from each
line of its input, drives that many, and answers with a line of JSON. A line
`restart` kills the syncer after its next snapshot, and starts another, and
`plan` asks for the planner's predictions.
"""

import argparse
import collections
from collections.abc import Callable
import contextlib
import ctypes
import dataclasses
import json
import math
import pathlib
import queue
import random
import re
import subprocess
import sys
import tempfile
import threading
import time

import jax
import jax.numpy as jnp
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax import config as config_lib
from diloco_jax.config import serialization as config_json
from diloco_jax.config.builtin import lm_1b
from diloco_jax.config.schema import RunConfig
from diloco_jax.planner import estimate
from diloco_jax.planner import footprint
from diloco_jax.planner import keeping_up
from diloco_jax.protocol import messages as m
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.directory import discovery as meeting
from diloco_jax.runs.directory import listening
from diloco_jax.runs.directory import prepare
from diloco_jax.runtimes.processes import child as role
from diloco_jax.telemetry.event_log import tape
from diloco_jax.transport import base as transport
from diloco_jax.transport import frames
from diloco_jax.transport import grpc

TOKEN = 'of a benchmark on loopback'
IN_FLIGHT = 2  # Rounds at a time, which is the default of `sync.overlap`.
STEP_S = 1000.0  # Reported by islands, so that nothing is resent in a pause.
TIMEOUT_S = 300.0

Tensors = dict[str, jax.Array]


def layer_shapes(width: int) -> dict[str, tuple[int, ...]]:
  """Returns the tensors of a transformer layer: 16 MiB at a width of 512."""
  return {
    **{f'attention_{x}': (width, width) for x in 'qkvo'},
    'mlp_gate': (width, 4 * width),
    'mlp_up': (width, 4 * width),
    'mlp_down': (4 * width, width),
    'norm_attention': (width,),
    'norm_mlp': (width,),
  }


@dataclasses.dataclass
class Layers:
  """A task that nobody trains. Each of its layers is one fragment."""

  count: int
  width: int

  def init(self, key: jax.Array) -> tuple[dict[str, list[Tensors]], Tensors]:
    del key
    shapes = layer_shapes(self.width).items()
    layers = [{k: jnp.zeros(x) for k, x in shapes} for _ in range(self.count)]
    return {'layers': layers}, {}


def make_run(args: argparse.Namespace) -> RunConfig:
  if args.depth:
    config = lm_1b.get_config()
    config.model.depth = args.depth
    config.checkpoint.keep = 1
    config.sync.limits.donors_max = 0  # Stand-ins have no optimizer state.
  else:
    config = config_lib.default_config()
    config.sync.strategy = 'sequential'
  config.islands = args.islands
  config.steps = 10**9
  config.sync.fragments = config.sync.period = args.fragments
  config.sync.quorum = 0
  config.sync.upload = config.sync.download = args.codec
  config.sync.limits.lease_s = STEP_S
  config.checkpoint.every_s = args.snapshot_s
  config.checkpoint.time_share = 0.0
  config.metrics.tensorboard = False
  return config_lib.resolve(config)


def make_task(run: RunConfig, args: argparse.Namespace):
  return (
    assembly.make_task(run)
    if args.depth
    else Layers(args.fragments, args.width)
  )


def random_payload(specs, codec: str, seed: int = 0) -> transport.Payload:
  """Returns random codes with small scales, without encoding a large fragment."""
  rng = np.random.default_rng(seed)
  arrays = [
    rng.integers(0, 256, shape, dtype)
    if dtype == np.uint8
    else np.full(shape, 1e-4, dtype)
    for shape, dtype in A.encoded_spec(specs, codec)
  ]
  return transport.Payload(codec, tuple(x.view(np.uint8) for x in arrays))


def payload_of(island: int, args: argparse.Namespace) -> transport.Payload:
  """Returns the pseudo-gradient that an island sends for every fragment."""
  if A.quantizes(args.codec):
    specs = {
      name: jax.ShapeDtypeStruct(shape, np.float32)
      for name, shape in layer_shapes(args.width).items()
    }
    return random_payload(specs, args.codec, island)
  rng = np.random.default_rng(island)
  delta = {
    name: 1e-3 * rng.standard_normal(shape, np.float32)
    for name, shape in layer_shapes(args.width).items()
  }
  buffers = A.to_buffers(A.encode(delta, args.codec))
  return transport.Payload(args.codec, buffers)


def serve_syncer(args: argparse.Namespace) -> None:
  run = config_json.load(args.workdir)
  task = make_task(run, args)
  role.run_syncer(run, task, args.workdir, listening.listen(run, args.workdir))


def serve_transport(args: argparse.Namespace) -> None:
  """Receives and sends a syncer's payloads, and computes nothing."""
  from diloco_jax.host import allocator
  from diloco_jax.host import threads

  run = config_json.load(args.workdir)
  sizes = map(math.prod, layer_shapes(args.width).values())
  allocator.configure(args.fragments * sum(sizes))
  allocator.serve_islands()
  threads.serve_peers(args.islands)
  _pool = frames.contribution_pool()
  payload = payload_of(0, args)
  endpoint = listening.listen(run, args.workdir)
  written = args.workdir / 'address'
  written.write_text(endpoint.address, encoding='utf-8')
  written.rename(meeting.address_path(args.workdir))
  rounds = collections.defaultdict(list)
  while True:
    for item in endpoint.receive(None):
      if not isinstance(item, transport.Delivery):
        continue
      given = item.message
      rounds[given.round].append((item.peer, given.island, item.payload))
      if len(rounds[given.round]) < args.islands:
        continue
      fresh = transport.Payload(*payload)  # No frames of the round before.
      for peer, island in [x[:2] for x in rounds.pop(given.round)]:
        answer = m.Broadcast(
          island=island, incarnation=1, syncer_incarnation=1,
          fragment=given.fragment, version=m.Version(*given.round),
          round=given.round, slot=-1, digest='', named=given.capture,
          global_step=0,
        )  # fmt: skip
        endpoint.send(peer, answer, fresh)


class Island:
  """Answers every pull at once with one payload, over its own connection."""

  def __init__(
    self,
    index: int,
    args: argparse.Namespace,
    planned: assembly.Layout,
    address: Callable[[], str],
    payloads: list[transport.Payload],
  ):
    self.events: queue.SimpleQueue[object] = queue.SimpleQueue()
    self._index = index
    self._is_bare = args.transport_only
    self._settings = planned.settings
    self._payloads = payloads
    self._digests = [''] * args.fragments
    self._has_joined = False
    self._versions = [m.Version(1, 0)] * args.fragments
    self._steps = self._reports = self._captures = 0
    self._lock = threading.Lock()
    self._endpoint = grpc.connect(address, TOKEN, rng=random.Random(index))
    threading.Thread(target=self._receive, daemon=True).start()

  def step(self) -> None:
    """Reports an inner step, which opens one round."""
    with self._lock:
      self._steps += 1
      if self._is_bare:
        self._contribute(m.RoundId(1, self._steps), 0)
      else:
        self._report()

  def merged(self) -> str:
    """Waits for the next broadcast, and returns its digest."""
    event = self.events.get(timeout=TIMEOUT_S)
    if not isinstance(event, transport.Delivery):
      raise RuntimeError(f'island {self._index} got {event}')
    size = self._payloads[event.message.fragment].nbytes
    if event.message.named is None or event.payload != size:
      raise RuntimeError(f'not a merge with island {self._index}: {event}')
    return event.message.digest

  def recovered(self) -> int:
    """Waits for a new syncer's versions, and returns the bytes that they took."""
    assert isinstance(self.events.get(timeout=TIMEOUT_S), transport.PeerDown)
    size = sum(
      self.events.get(timeout=TIMEOUT_S).payload for _ in self._versions
    )
    with self._lock:
      self._report()
    return size

  def _receive(self) -> None:
    while True:
      for item in self._endpoint.receive(None):
        with self._lock:
          self._handle(item)

  def _handle(self, item: transport.Incoming) -> None:
    match item:
      case transport.PeerUp() if not self._is_bare:
        self._report() if self._has_joined else self._hello()
      case transport.Delivery(message=m.AskAnchors() as asked):
        anchors = m.Anchors(
          self._index,
          1,
          asked.syncer_incarnation,
          tuple(self._versions),
          tuple(self._digests),
          self._steps,
          self._steps,
          step_time_s=STEP_S,
        )
        self._endpoint.send(transport.SYNCER, anchors)
      case transport.Delivery(message=m.Welcome()):
        self._report()
      case transport.Delivery(message=m.Start()):
        self._has_joined = True
        self._report()
        self.events.put(item.message)
      case transport.Delivery(message=m.Pull() as pull):
        self._contribute(pull.round, pull.fragment)
      case transport.Delivery(message=m.Broadcast() as broadcast):
        if broadcast.version > self._versions[broadcast.fragment]:
          self._digests[broadcast.fragment] = broadcast.digest
          self._versions[broadcast.fragment] = broadcast.version
          self.events.put(item._replace(payload=item.payload.nbytes))
      case transport.Delivery(message=m.Refused() | m.Refusal() | m.Lapsed()):
        self.events.put(item.message)
      case transport.PeerUp() | transport.PeerDown():
        self.events.put(item)

  def _hello(self) -> None:
    hello = m.Hello(
      protocol_version=m.PROTOCOL_VERSION, role=m.ISLAND, island=self._index,
      nonce=f'island {self._index}', fingerprint=self._settings.fingerprint,
      config_hash=self._settings.config_hash,
      # Claimed, so that the syncer does not begin by sending the whole model.
      versions=tuple(self._versions), digests=('',) * len(self._versions),
    )  # fmt: skip
    self._endpoint.send(transport.SYNCER, hello)

  def _report(self) -> None:
    self._reports += 1
    report = m.Report(
      island=self._index, incarnation=1, seq=self._reports, step=self._steps,
      tokens=self._steps, step_time_s=STEP_S, versions=tuple(self._versions),
    )  # fmt: skip
    self._endpoint.send(transport.SYNCER, report)

  def _contribute(self, round_id: m.RoundId, fragment: int) -> None:
    self._captures += 1
    contribution = m.Contribution(
      island=self._index, incarnation=1, round=round_id, fragment=fragment,
      capture=m.CaptureId(1, self._captures), base=self._versions[fragment],
      c_steps=1, c_tokens=1, held_s=0.0, encode_s=0.0,
      fingerprint=self._settings.fingerprint,
    )  # fmt: skip
    self._endpoint.send(
      transport.SYNCER, contribution, self._payloads[fragment]
    )


def cpu_s(pid: int) -> float:
  """Returns the user and system time of all threads of a process."""
  clock = ctypes.c_int()
  if ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
    raise RuntimeError('the server has ended')
  return time.clock_gettime(clock.value)


def settled_cpu_s(pid: int) -> float:
  """Waits for the work that follows a broadcast, and returns `cpu_s`."""
  before, now = -1.0, cpu_s(pid)
  while now - before > 0.002:
    time.sleep(0.05)
    before, now = now, cpu_s(pid)
  return now


def peak_bytes(pid: int) -> int:
  status = pathlib.Path(f'/proc/{pid}/status').read_text(encoding='ascii')
  return 1024 * int(re.findall(r'VmHWM:\s*(\d+)', status)[0])


def drive(islands: list[Island], merges: int) -> list[str]:
  """Drives so many merges, and returns the digests of their broadcasts."""
  digests = []
  for k in range(merges + IN_FLIGHT):
    if k >= IN_FLIGHT:
      (digest,) = {x.merged() for x in islands}
      digests.append(digest)
    if k < merges:
      for island in islands:
        island.step()
  return digests


class Server:
  """The server's process."""

  def __init__(self, run: RunConfig, workdir: pathlib.Path):
    self._workdir = workdir
    self._address = ''
    with prepare.without_model(run, workdir):
      (workdir / 'token').write_text(TOKEN, encoding='utf-8')
    self._start()
    while not meeting.address_path(workdir).exists():
      if self.process.poll() is not None:
        raise RuntimeError('the server did not start')
      time.sleep(0.05)

  def _start(self) -> None:
    command = [sys.executable, '-P', *sys.argv, f'--workdir={self._workdir}']
    self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL)

  def address(self) -> str:
    with contextlib.suppress(FileNotFoundError):  # While no server is running.
      self._address = meeting.address_path(self._workdir).read_text('utf-8')
    return self._address

  def lines(self, kind: str) -> list[dict]:
    lines = tape.iterate_tape(RunDir(self._workdir).syncer_tape, events=False)
    return [x for x in lines if x['kind'] == kind]

  def restart(self, islands: list[Island]) -> dict[str, float]:
    """Stand-ins hold no anchors, so this first waits for a complete snapshot."""
    merges = len(self.lines('merge'))
    while not any(
      sum(n for _, n in x['versions']) == merges for x in self.lines('snapshot')
    ):
      time.sleep(1)
    self.close()
    began = time.monotonic()
    self._start()
    sent = sum(x.recovered() for x in islands)
    (line,) = self.lines('recovered')
    return {
      'seconds': time.monotonic() - began,
      'bytes_down': sent,
      'merges_lost': line['merges_lost'],
      'has_momentum': all(line['momentum']),
      'peak_bytes': peak_bytes(self.process.pid),
    }

  def close(self) -> None:
    self.process.kill()
    self.process.wait()


def predicted(run: RunConfig) -> dict[str, float]:
  """Returns the syncer's peak memory and CPU time per period, by `plan`."""
  plan = estimate.slice_plan(run, assembly.make_task(run), 16)
  one_second = dataclasses.replace(plan, step_s=1 / plan.period)
  return {
    'planned_peak_bytes': footprint.peaks(plan).syncer,
    'planned_cpu_s': keeping_up.load(one_second).merging,
  }


def load(args: argparse.Namespace) -> None:
  sys.setswitchinterval(0.05)  # The stand-ins have hundreds of threads too.
  run = make_run(args)
  planned = assembly.layout(
    run, assembly.param_shapes(make_task(run, args), run.seed)
  )
  specs = map(planned.partition.specs, range(args.fragments))
  shared = args.depth and [random_payload(x, args.codec) for x in specs]
  payloads = [
    shared or [payload_of(k, args)] * args.fragments
    for k in range(args.islands)
  ]
  with (
    tempfile.TemporaryDirectory() as folder,
    contextlib.closing(Server(planned.run, pathlib.Path(folder))) as server,
  ):
    islands = [
      Island(k, args, planned, server.address, own)
      for k, own in enumerate(payloads)
    ]
    for island in islands:
      event = island.events.get(timeout=TIMEOUT_S)
      if not isinstance(event, m.Start | transport.PeerUp):
        raise RuntimeError(f'an island did not start: {event}')
    started = {
      'pid': server.process.pid,
      'jax': jax.__version__,
      'sizes': planned.partition.sizes,
      'start_cpu_s': settled_cpu_s(server.process.pid),
    }
    print(json.dumps(started), flush=True)
    for line in sys.stdin:
      if line.strip() == 'restart':
        print(json.dumps(server.restart(islands)), flush=True)
        continue
      if line.strip() == 'plan':
        print(json.dumps(predicted(run)), flush=True)
        continue
      pid = server.process.pid
      before, began = cpu_s(pid), time.monotonic()
      digests = drive(islands, int(line))
      window = {
        'wall_s': time.monotonic() - began,
        'cpu_s': settled_cpu_s(pid) - before,
        'digests': digests,
        'peak_bytes': peak_bytes(pid),
      }
      print(json.dumps(window), flush=True)


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  for name in ('islands', 'fragments', 'width'):
    parser.add_argument(f'--{name}', type=int, required=True)
  parser.add_argument('--codec', required=True)
  parser.add_argument(
    '--depth', type=int, help='Use lm_1b with so many layers.'
  )
  parser.add_argument('--snapshot_s', type=float, default=0.0)
  parser.add_argument('--transport_only', action='store_true')
  parser.add_argument('--workdir', type=pathlib.Path, help='Be the server.')
  args = parser.parse_args()
  if args.workdir is None:
    load(args)
  elif args.transport_only:
    serve_transport(args)
  else:
    serve_syncer(args)


if __name__ == '__main__':
  main()
