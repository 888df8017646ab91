"""Steps in flight leave room for the other work of a process."""

import subprocess
import sys
import time

from absl.testing import absltest
import pytest

from diloco_jax.island import inflight

TURNS = """
import os, threading
os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
import jax, jax.numpy as jnp
from diloco_jax.island import inflight as unfinished

step = jax.jit(lambda x: (x @ x) / jnp.linalg.norm(x))
scalar = jax.jit(lambda x: x[0, 0])
encode = jax.jit(lambda x: jnp.sort(x * 2) + 1)
params, delta = step(jnp.ones((700, 700))), encode(jnp.arange(1000.0))
jax.block_until_ready((scalar(params), delta))
encoded = threading.Event()

def work():
  encode(delta).block_until_ready()
  encoded.set()

steps = unfinished.Unfinished(unfinished.ahead_max())
worker = threading.Thread(target=work)
for number in range(100):
  params = step(params)
  steps.add(unfinished.Mark(number, 1, scalar(params), True))
  steps.settle()
  if number == 5:
    worker.start()
  if encoded.is_set():
    print('encoded')
    break
worker.join()
"""


class Scalar:
  """Of a step that a device is at."""

  def __init__(self, ready=False):
    self.ready = ready
    self.waited = False

  def is_ready(self):
    return self.ready

  def block_until_ready(self):
    self.waited = not self.ready
    self.ready = True


class UnfinishedTest(absltest.TestCase):
  def test_as_many_steps_are_in_flight_as_may_be(self):
    steps = inflight.Unfinished(ahead_max=2)
    scalars = [Scalar() for _ in range(4)]
    for number in (0, 1):
      steps.add(inflight.Mark(number, 0, scalars[number], True))
      steps.settle()
      self.assertIsNone(steps.take())  # nobody waits
    steps.add(inflight.Mark(2, 0, scalars[2], True))
    steps.settle()
    self.assertEqual(steps.take().step, 0)
    self.assertEqual([x.waited for x in scalars[:3]], [True, False, False])
    scalars[1].ready = scalars[2].ready = True
    steps.settle()
    self.assertEqual(steps.take().step, 2)  # what is done is told
    steps.add(inflight.Mark(3, 0, scalars[3], True))
    steps.settle(all_of_them=True)
    self.assertEqual(steps.take().step, 3)
    self.assertTrue(scalars[3].waited)

  def test_the_first_step_after_a_checkpoint_takes_as_long_as_others(self):
    steps = inflight.Unfinished(ahead_max=0, step=5000)
    began = time.monotonic()
    while time.monotonic() - began < 0.02:
      pass
    self.assertGreaterEqual(steps.step_time_s(5001), 0.02)

  @pytest.mark.integration
  def test_other_work_has_its_turn_on_one_core(self):
    if not sys.platform.startswith('linux'):
      self.skipTest('a process cannot be kept on one core here')
    done = subprocess.run(
      [sys.executable, '-c', TURNS], capture_output=True, text=True, check=True
    )
    self.assertEqual(done.stdout, 'encoded\n')


if __name__ == '__main__':
  absltest.main()
