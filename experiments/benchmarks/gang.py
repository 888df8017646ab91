"""How a fragment gets onto an island of two processes, and back to the first.

By parts: each process reads and writes its own devices, and what it has goes
between hosts (`diloco_jax.island.multihost.group`). By collectives: the first process
broadcasts the whole fragment to all devices, which keep their parts; on the way
back every device gathers all of it. The ways take turns. Two processes with two
forced CPU devices each, so it says nothing of the links between accelerators.

  python experiments/benchmarks/gang.py [--mib=64] [--rounds=10] [--out=FILE]
"""

import argparse
import json
import os
import pathlib
import socket
import statistics
import subprocess
import sys
import time

ROOT = pathlib.Path(__file__).resolve().parents[2]
DEVICES = 2  # of each process


def process(rank: int, coordinator: str, mib: int, rounds: int) -> None:
  """One of the two; the first prints seconds for each way and direction."""
  import jax
  from jax.experimental import multihost_utils
  import numpy as np

  from diloco_jax.island.multihost import group
  from diloco_jax.roles import multihost
  from diloco_jax.training import local_shards

  peers = multihost.gather(multihost.Seat(rank, 2, coordinator), 'bench')
  mesh = jax.make_mesh((2 * DEVICES,), ('fsdp',))
  split = jax.sharding.NamedSharding(mesh, jax.sharding.PartitionSpec('fsdp'))
  everywhere = jax.sharding.NamedSharding(mesh, jax.sharding.PartitionSpec())
  cut = jax.jit(lambda x: x, in_shardings=everywhere, out_shardings=split)
  gather = jax.jit(lambda x: x, in_shardings=split, out_shardings=everywhere)
  values = np.arange(mib << 18, dtype=np.float32)
  kept = group.Kept()
  taken: dict[str, list[float]] = {}

  def timed(name, work):
    multihost_utils.sync_global_devices(name)
    began = time.perf_counter()
    result = work()
    taken.setdefault(name, []).append(time.perf_counter() - began)
    return result

  def put(x):
    return local_shards.place(x, split).block_until_ready()

  def there_by_parts():
    if rank == 0:
      return peers.give({'x': values}, {'x': split}, 0), put(values)
    group.answer(peers, kept, lambda _, given: {'x': put(given['x'])}, dict)
    return None

  def back_by_parts(given):
    if rank == 0:
      return peers.take(given[0], {'x': given[1]})['x']
    for _ in ('take', 'drop'):
      group.answer(peers, kept, lambda _, given: given, dict)
    return None

  def there_by_collectives():
    whole = multihost_utils.broadcast_one_to_all(values)
    return cut(np.asarray(whole)).block_until_ready()

  for _ in range(rounds + 1):  # the first one compiles
    given = timed('there_parts', there_by_parts)
    back = timed('back_parts', lambda given=given: back_by_parts(given))
    x = timed('there_collectives', there_by_collectives)
    whole = timed('back_collectives', lambda x=x: np.asarray(gather(x)))
    assert rank or (np.array_equal(back, values) and whole[-1] == values[-1])
  if rank == 0:
    print(json.dumps({name: times[1:] for name, times in taken.items()}))
    peers.order(group.STOP)


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument('--mib', type=int, default=64)
  parser.add_argument('--rounds', type=int, default=10)
  parser.add_argument('--out', type=pathlib.Path)
  parser.add_argument('--rank', type=int, help=argparse.SUPPRESS)
  parser.add_argument('--coordinator', help=argparse.SUPPRESS)
  args = parser.parse_args()
  if args.rank is not None:
    process(args.rank, args.coordinator, args.mib, args.rounds)
    return
  with socket.create_server(('127.0.0.1', 0)) as server:
    coordinator = f'127.0.0.1:{server.getsockname()[1]}'
  flags = f'--xla_force_host_platform_device_count={DEVICES}'
  path = os.pathsep.join([str(ROOT), os.environ.get('PYTHONPATH', '')])
  both = [
    subprocess.Popen(
      [sys.executable, __file__, f'--mib={args.mib}', f'--rounds={args.rounds}',
       f'--rank={rank}', f'--coordinator={coordinator}'],
      env={**os.environ, 'XLA_FLAGS': flags, 'PYTHONPATH': path,
           'JAX_PLATFORMS': 'cpu'},
      stdout=subprocess.PIPE,
      text=True,
    )
    for rank in range(2)
  ]  # fmt: skip
  told = [x.communicate()[0] for x in both]
  taken = json.loads(told[0].splitlines()[-1])
  load = round(os.getloadavg()[0], 1)  # of others, mostly
  row = {'mib': args.mib, 'rounds': args.rounds, 'load': load}
  for name, times in taken.items():
    ms = [round(1000 * x, 1) for x in times]
    row[name] = {
      'median_ms': statistics.median(ms),
      'range': [min(ms), max(ms)],
    }
  print(json.dumps(row))
  if args.out:
    with args.out.open('a') as out:
      out.write(json.dumps(row) + '\n')


if __name__ == '__main__':
  main()
