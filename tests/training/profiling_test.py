"""Which steps a profile holds, and what a profiler that fails costs."""

import pathlib
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import jax
import jax.numpy as jnp

from diloco_jax.training import profiling


class ProfileTest(parameterized.TestCase):
  def traced(self, steps, done, total):
    """The steps that begin while a trace is being made."""
    on, seen = [], []
    with (
      mock.patch.object(jax.profiler, 'start_trace', on.append),
      mock.patch.object(jax.profiler, 'stop_trace', on.clear),
    ):
      profile = profiling.Profile(steps, pathlib.Path('x'), done)
      for step in range(done, total):
        profile.before_step(step)
        if on:
          seen.append(step)
      profile.close()
    self.assertEmpty(on)
    return seen

  @parameterized.parameters(
    (range(3, 6), 0, 9, [3, 4, 5]),
    (range(2), 0, 9, [0, 1]),
    (range(3, 6), 4, 9, [4, 5]),  # restored in the middle
    (range(3, 6), 7, 9, []),  # and behind it
    (range(3, 6), 0, 5, [3, 4]),  # the run ends before
  )
  def test_steps(self, steps, done, total, expected):
    self.assertEqual(self.traced(steps, done, total), expected)

  def test_a_real_trace_and_one_that_cannot_be_made(self):
    folder = pathlib.Path(self.create_tempdir().full_path)
    first = profiling.Profile(range(1), folder / 'a', 0)
    second = profiling.Profile(range(1), folder / 'b', 0)
    first.before_step(0)
    with self.assertLogs(level='WARNING') as logged:
      second.before_step(0)  # one process makes one trace at a time
    self.assertLen(logged.output, 1)
    jnp.ones(3).sum().block_until_ready()
    second.close()
    first.close()
    self.assertNotEmpty(list((folder / 'a').rglob('*.xplane.pb')))


if __name__ == '__main__':
  absltest.main()
