"""What it costs to merge, with a syncer in one or several shards.

  python experiments/benchmarks/shards.py --out=experiments/benchmarks/results/shards.jsonl

The shards are processes as in a real run: gRPC, tape, inspection, merge and
broadcast. The islands are virtual: they hold nothing and make no steps, but
answer every pull at once with the same payload, so that the shards always have
work. Islands, fragments and their size are varied one at a time.

Counted are the bytes of merged contributions, over seconds and over seconds of
the shards' own processor time. The second says what a byte costs, and is what
should stay flat; the first also has the islands and the number of cores in it.

A row of raw results for each setting is added to --out.
"""

import argparse
from collections.abc import Callable
import contextlib
import json
import math
import os
import pathlib
import random
import subprocess
import sys
import tempfile
import threading
import time
from typing import Any

os.environ.setdefault('JAX_PLATFORMS', 'cpu')
ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

import jax  # noqa: E402
import jax.numpy as jnp  # noqa: E402
import numpy as np  # noqa: E402

from diloco_jax import algorithm as A  # noqa: E402
from diloco_jax import config as config_lib  # noqa: E402
from diloco_jax.config import serialization  # noqa: E402
from diloco_jax.protocol import messages as m  # noqa: E402
from diloco_jax.runs import assembly  # noqa: E402
from diloco_jax.runs.assembly import shards as shards_lib  # noqa: E402
from diloco_jax.runs.directory import discovery  # noqa: E402
from diloco_jax.runs.directory import listening  # noqa: E402
from diloco_jax.runs.directory import prepare  # noqa: E402
from diloco_jax.runtimes.processes import child as role  # noqa: E402
from diloco_jax.transport import base as transport  # noqa: E402
from diloco_jax.transport import grpc  # noqa: E402

TOKEN = 'of a bench on loopback'
SHARDS = (1, 2, 4)
# (islands, fragments, MiB of Θ): more islands, more fragments of one size, and
# one Θ in fewer and more pieces.
SETTINGS = (
  (2, 24, 48), (8, 24, 48), (64, 24, 48), (8, 4, 8), (8, 96, 192),
  (8, 4, 48), (8, 96, 48),
)  # fmt: skip
STEP_S = 10.0  # said by islands, so that nobody takes them for gone
START_S = 170.0  # until every shard merges
TICKS = os.sysconf('SC_CLK_TCK')


class Tensors:
  """A task of equal tensors that nobody trains."""

  def __init__(self, fragments: int, mebibytes: int):
    self._count = fragments
    self._width = mebibytes * 2**20 // (4 * fragments * 128)

  def init(self, key: Any) -> Any:
    del key
    shape = (self._width, 128)
    return {f'w{k:02d}': jnp.zeros(shape) for k in range(self._count)}, {}

  def loss(self, params: Any, *args: Any) -> Any:
    del args
    return sum(jnp.sum(x) for x in params.values()), ({}, {})


def make_run(islands: int, fragments: int, shards: int) -> Any:
  config = config_lib.default_config()
  config.islands = islands
  config.steps = 10**9
  config.sync.fragments = config.sync.period = fragments
  config.sync.shards = shards
  config.sync.quorum = 0
  config.checkpoint.every_s = 0.0
  config.metrics.tensorboard = False
  return config_lib.resolve(config)


def serve(workdir: pathlib.Path, shard: int, mebibytes: int) -> None:
  """One shard, until it is killed."""
  run = serialization.load(workdir)
  task = Tensors(run.sync.fragments, mebibytes)
  endpoint = listening.listen(run, workdir, shard)
  role.run_syncer(run, task, workdir, endpoint, shard=shard)


class Islands:
  """All virtual islands, as one shard sees them: over one connection."""

  def __init__(self, planned: assembly.Layout, address: str):
    self._settings = planned.settings
    self._count = planned.settings.islands
    self._payloads = [
      transport.Payload(
        'f32',
        A.to_buffers(
          A.encode(
            {
              name: np.full(spec.shape, 1e-3, np.float32)
              for name, spec in planned.partition.specs(p).items()
            },
            'f32',
          )
        ),
      )
      for p in range(planned.settings.fragments)
    ]
    first = [m.Version(1, 0)] * planned.settings.fragments
    self._versions = [list(first) for _ in range(self._count)]
    self._steps = [0] * self._count
    self._reports = [0] * self._count
    self._captures = 0
    self.bytes_merged = 0
    self.merges = 0
    self._closing = threading.Event()
    self._endpoint = grpc.connect(address, TOKEN, rng=random.Random(0))
    self._thread = threading.Thread(target=self._run, daemon=True)
    self._thread.start()

  def _run(self) -> None:
    while not self._closing.is_set():
      for item in self._endpoint.receive(0.2):
        if isinstance(item, transport.PeerUp):
          for island in range(self._count):
            self._hello(island)
        elif isinstance(item, transport.Delivery):
          self._answer(item.message)

  def _send(self, message: m.Message, payload: Any = None) -> None:
    self._endpoint.send(transport.SYNCER, message, payload)

  def _hello(self, island: int) -> None:
    self._send(
      m.Hello(
        protocol_version=m.PROTOCOL_VERSION, role=m.ISLAND, island=island,
        nonce=f'virtual {island}', fingerprint=self._settings.fingerprint,
        config_hash=self._settings.config_hash,
        # Claimed, so that nobody is sent all of Θ in the beginning.
        versions=tuple(self._versions[island]),
        digests=('',) * self._settings.fragments,
      )
    )  # fmt: skip

  def _report(self, island: int, steps: int = 0) -> None:
    self._steps[island] += steps
    self._reports[island] += 1
    self._send(
      m.Report(
        island=island, incarnation=1, seq=self._reports[island],
        step=self._steps[island], tokens=self._steps[island],
        step_time_s=STEP_S, versions=tuple(self._versions[island]),
      )
    )  # fmt: skip

  def _answer(self, message: m.Message) -> None:
    stride = self._settings.stride
    match message:
      case m.Welcome():
        self._report(message.island)
      case m.Start():
        # Credits for as many rounds as may be in flight, and one more.
        self._report(message.island)
        self._report(message.island, stride * (self._settings.overlap + 1))
      case m.Broadcast():
        held = self._versions[message.island]
        if message.version > held[message.fragment]:
          held[message.fragment] = message.version
          if message.island == 0:
            size = 4 * self._settings.sizes[message.fragment]
            self.bytes_merged += self._count * size
            self.merges += 1
          self._report(message.island, stride)
      case m.Pull():
        self._captures += 1
        given = m.Contribution(
          island=message.island, incarnation=1, round=message.round,
          fragment=message.fragment, capture=m.CaptureId(1, self._captures),
          base=self._versions[message.island][message.fragment], c_steps=1,
          c_tokens=1, held_s=0.0, encode_s=0.0,
          fingerprint=self._settings.fingerprint,
        )  # fmt: skip
        self._send(given, self._payloads[message.fragment])
      case _:
        pass

  def close(self) -> None:
    """After the syncer has ended: there is nothing to wait for."""
    self._closing.set()
    self._thread.join()
    self._endpoint.close()


def cpu_s(pid: int) -> float:
  """Processor time of a process, all threads together."""
  text = pathlib.Path(f'/proc/{pid}/stat').read_text(encoding='ascii')
  fields = text.rpartition(')')[2].split()
  return (int(fields[11]) + int(fields[12])) / TICKS


def wait_for(condition: Callable[[], bool], what: str) -> None:
  deadline = time.monotonic() + START_S
  while not condition():
    if time.monotonic() > deadline:
      raise RuntimeError(f'no {what} within {START_S:g} s')
    time.sleep(0.05)


def measure(
  run: Any, mebibytes: int, seconds: float, cache: str
) -> dict[str, Any]:
  """Merge for a while; what was merged, and what it cost."""
  count = run.sync.shards
  task = Tensors(run.sync.fragments, mebibytes)
  planned = assembly.layout(run, assembly.param_shapes(task, run.seed))
  with contextlib.ExitStack() as ending:
    workdir = pathlib.Path(ending.enter_context(tempfile.TemporaryDirectory()))
    with prepare.without_model(planned.run, workdir):
      (workdir / 'token').write_text(TOKEN, encoding='utf-8')
    processes = []
    for shard in range(count):
      command = [
        sys.executable, __file__, f'--serve={shard}', f'--workdir={workdir}',
        f'--mebibytes={mebibytes}',
      ]  # fmt: skip
      environment = {
        **os.environ,
        'JAX_COMPILATION_CACHE_DIR': cache,
        'JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS': '0',
        'JAX_PERSISTENT_CACHE_MIN_ENTRY_SIZE_BYTES': '-1',
      }
      process = subprocess.Popen(
        command, env=environment, stdout=subprocess.DEVNULL
      )
      ending.callback(process.wait)
      ending.callback(process.kill)
      processes.append(process)
    islands = []
    for shard in range(count):
      address = discovery.address_path(workdir, shard)
      wait_for(address.exists, 'address')
      one = Islands(shards_lib.of(planned, shard), address.read_text('utf-8'))
      ending.callback(one.close)
      islands.append(one)
    # Every fragment's merge is a program of its own, compiled at the first one.
    each = planned.settings.fragments // count
    wait_for(lambda: all(x.merges > each for x in islands), 'merges')

    def now() -> tuple[float, int, int, float, float]:
      return (
        time.monotonic(),
        sum(x.bytes_merged for x in islands),
        sum(x.merges for x in islands),
        sum(cpu_s(x.pid) for x in processes),
        time.process_time(),
      )

    before = now()
    time.sleep(seconds)
    spent = [b - a for a, b in zip(before, now(), strict=True)]
    for process in processes:  # before the islands hang up
      process.kill()
  names = ('wall_s', 'bytes_merged', 'merges', 'shards_cpu_s', 'islands_cpu_s')
  return dict(zip(names, spent, strict=True))


def main() -> int:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--out', type=pathlib.Path)
  parser.add_argument('--seconds', type=float, default=4.0, help='of a setting')
  parser.add_argument('--mebibytes', type=int, help=argparse.SUPPRESS)
  parser.add_argument(
    '--short', action='store_true', help='Only compare one shard with two.'
  )
  parser.add_argument('--note', default='', help='kept in the row')
  parser.add_argument(
    '--smoke', action='store_true', help='one small setting, to see it run'
  )
  parser.add_argument('--serve', type=int, default=-1, help=argparse.SUPPRESS)
  parser.add_argument('--workdir', type=pathlib.Path, help=argparse.SUPPRESS)
  args = parser.parse_args()
  if args.serve >= 0:
    serve(args.workdir, args.serve, args.mebibytes)
    return 0
  settings, counts, seconds = SETTINGS, SHARDS, args.seconds
  if args.short:
    settings, counts = ((8, 4, 48),), (1, 2)
  if args.smoke:
    settings, counts, seconds = ((2, 4, 1),), (2,), 0.5
  print('islands fragments  MiB shards   MB/s   MB per core second')
  with tempfile.TemporaryDirectory() as cache:
    for islands, fragments, mebibytes in settings:
      for shards in counts:
        load = os.getloadavg()[0]
        run = make_run(islands, fragments, shards)
        row = measure(run, mebibytes, seconds, cache)
        merged = row['bytes_merged'] / 1e6
        cost = merged / row['shards_cpu_s'] if row['shards_cpu_s'] else math.nan
        print(
          f'{islands:7} {fragments:9} {mebibytes:4} {shards:6} '
          f'{merged / row["wall_s"]:6.0f} {cost:9.0f}',
          flush=True,
        )
        if args.out is not None:
          row |= {
            'islands': islands, 'fragments': fragments, 'shards': shards,
            'mebibytes': mebibytes, 'load': load, 'jax': jax.__version__,
            'cores': len(os.sched_getaffinity(0)), 'note': args.note,
          }  # fmt: skip
          args.out.parent.mkdir(parents=True, exist_ok=True)
          with args.out.open('a', encoding='utf-8') as file:
            file.write(json.dumps(row) + '\n')
        assert row['merges'] > 0
  return 0


if __name__ == '__main__':
  sys.exit(main())
