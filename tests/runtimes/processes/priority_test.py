"""Work that gives way: its thread does, and those that it starts."""

import os
import sys
import threading

from absl.testing import absltest

from diloco_jax.host.priority import aside


def nice():
  return os.getpriority(os.PRIO_PROCESS, threading.get_native_id())


def nice_of_a_thread():
  found = []
  thread = threading.Thread(target=lambda: found.append(nice()))
  thread.start()
  thread.join()
  return found[0]


class AsideTest(absltest.TestCase):
  def test_result_and_error_come_back(self):
    self.assertEqual(aside(lambda: 3), 3)
    with self.assertRaises(ZeroDivisionError):
      aside(lambda: 1 // 0)

  @absltest.skipUnless(sys.platform == 'linux', 'priorities by thread')
  def test_only_the_work_gives_way(self):
    before = nice()
    self.assertGreater(aside(nice), before)
    self.assertEqual(aside(nice_of_a_thread), aside(nice))
    self.assertEqual(nice(), before)


if __name__ == '__main__':
  absltest.main()
