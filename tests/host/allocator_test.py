"""Small models reuse the memory of a step, and large models return it."""

import platform
import subprocess
import sys

import pytest

from diloco_jax.host import allocator

pytestmark = pytest.mark.skipif(
  platform.libc_ver()[0] != 'glibc', reason='needs glibc'
)

# The thread's first heap is nearly full, so the block needs a second one.
_STEPS = """
import ctypes, resource, sys, threading
from diloco_jax.host import allocator

ctypes.CDLL(None).prctl(41, 1, 0, 0, 0)  # PR_SET_THP_DISABLE

def steps():
  held = [bytearray(100_000) for _ in range(500)]
  for _ in range(4):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    bytearray(25 << 20)
  faults = resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before
  print(faults * resource.getpagesize() / (25 << 20))

for parameters in sys.argv[1:]:
  allocator.configure(int(parameters))
threading.Thread(target=steps).start()
"""
_SMALL, _LARGE = 130_000, allocator.LARGE_MODEL_PARAMETERS


_FRAMES = """
import ctypes, resource, sys
from diloco_jax.host import allocator

ctypes.CDLL(None).prctl(41, 1, 0, 0, 0)  # PR_SET_THP_DISABLE
allocator.configure(allocator.LARGE_MODEL_PARAMETERS)
if sys.argv[1] == 'syncer':
  allocator.serve_islands()
for _ in range(4):
  before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
  [bytearray(1 << 20) for _ in range(16)]
faults = resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before
print(faults * resource.getpagesize() / (16 << 20))
"""


@pytest.mark.parametrize(
  ('role', 'is_kept'), [('island', False), ('syncer', True)]
)
def test_a_syncer_keeps_the_frames_of_a_stream(role, is_kept):
  printed = subprocess.check_output([sys.executable, '-c', _FRAMES, role])
  assert (float(printed) < 0.05) == is_kept


@pytest.mark.parametrize(
  ('models', 'share_of_fresh_pages'),
  [
    ([_SMALL], 0),
    ([_LARGE], 1),
    ([_SMALL, _LARGE], 1),
    ([_LARGE, _SMALL], 1),  # As when most parameters are frozen.
  ],
)
def test_page_faults_of_a_step(models, share_of_fresh_pages):
  printed = subprocess.check_output(
    [sys.executable, '-c', _STEPS, *map(str, models)]
  )
  assert float(printed) == pytest.approx(share_of_fresh_pages, abs=0.05)
