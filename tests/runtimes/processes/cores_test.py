"""Island processes take turns on the cores."""

import collections
import os
import subprocess
import sys

import pytest

from diloco_jax.runtimes.processes import cores

pytestmark = pytest.mark.skipif(sys.platform != 'linux', reason='Linux only')

_TWO_THREADS = """
import sys, threading
threading.Thread(target=threading.Event().wait, daemon=True).start()
print(flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize('islands', [1, 2, 3, 4, 7])
def test_each_island_gets_the_same_share_of_each_core(monkeypatch, islands):
  available, pinned = [2, 3, 5], collections.defaultdict(list)
  monkeypatch.setattr(cores, 'ROTATION_S', 0)
  monkeypatch.setattr(os, 'sched_getaffinity', lambda _: set(available))
  monkeypatch.setattr(cores, '_pin', lambda pid, x: pinned[pid].append(x))
  made, used = cores.Cores(), available[:islands]
  for k in range(islands):
    pinned[k].append(made.assign(k))
  for _ in used[1:]:
    made.rotate({k: k for k in range(islands)})
  assert [sorted(x) for x in pinned.values()] == [used] * islands
  for turn in zip(*pinned.values(), strict=True):
    assert set(turn) == set(used)


def test_all_threads_move(monkeypatch):
  available = sorted(os.sched_getaffinity(0))
  if len(available) < 2:
    pytest.skip('needs two cores')
  monkeypatch.setattr(cores, 'ROTATION_S', 0)
  made = cores.Cores()
  made.assign(1)
  with subprocess.Popen(
    [sys.executable, '-c', _TWO_THREADS],
    stdin=subprocess.PIPE,
    stdout=subprocess.PIPE,
  ) as child:
    child.stdout.readline()
    threads = [int(x) for x in os.listdir(f'/proc/{child.pid}/task')]
    for core in available[:2]:
      made.rotate({child.pid: 1})
      assert [os.sched_getaffinity(x) for x in threads] == [{core}] * 2
