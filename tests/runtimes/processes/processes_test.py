"""What is said of a process that ended: its true cause."""

import pathlib
import subprocess
import sys
from unittest import mock

from absl.testing import absltest
from absl.testing import parameterized
import pytest

from diloco_jax.runtimes.processes import processes

ROOT = pathlib.Path(__file__).parents[3]
# A role that fails as one whose exchange fails: the cause is chained.
FAILING = """
import sys
from diloco_jax.runtimes.processes import child as role
def fail(args):
  try:
    raise MemoryError('no 3 GB left\\non this device')
  except MemoryError as e:
    raise RuntimeError('the exchange failed') from e
role._ROLES['island'] = fail
sys.argv = ['role', 'island', '--workdir=.']
sys.exit(role.main())
"""


@pytest.mark.integration
def test_a_held_island_ends_with_its_launcher(tmp_path):
  words = ['island', f'--workdir={tmp_path}', '--held']
  command = [sys.executable, '-m', 'diloco_jax.launch.role', *words]
  # Once released, it finds that the directory has no run.
  codes = [
    subprocess.run(command, input=x, cwd=ROOT, capture_output=True).returncode
    for x in (b'', b'\n')
  ]
  assert codes[0] == 0 and codes[1] != 0


def test_a_child_that_has_ended_leaves_no_descriptor_open():
  process = subprocess.Popen(['cat'], stdin=subprocess.PIPE)
  child = processes.Child('island', 0, process, ROOT)
  watched = processes.Processes(None, ROOT, mock.Mock(), print, None)
  watched.kill(child, 'killed')
  assert process.stdin.closed
  with pytest.raises(BrokenPipeError):
    watched.tell(child, '')


class ImportTest(absltest.TestCase):
  def test_starting_processes_needs_no_jax(self):
    code = (
      'import sys, diloco_jax.runtimes.processes.supervisor, diloco_jax.launch.role;'
      ' assert "jax" not in sys.modules'
    )
    subprocess.run([sys.executable, '-c', code], check=True, cwd=ROOT)


class WaitTest(absltest.TestCase):
  def test_the_end_of_a_local_child_ends_the_wait(self):
    local = mock.Mock(**{'poll.side_effect': [None, None, -9]})
    remote = mock.Mock()
    watched = processes.Processes(None, ROOT, None, print, None)
    watched.children = [
      processes.Child('island', 0, remote, ROOT, host='other'),
      processes.Child('island', 1, local, ROOT),
    ]
    watched.wait(60.0)
    self.assertEqual((local.poll.call_count, remote.poll.call_count), (3, 0))


class CauseTest(parameterized.TestCase):
  def setUp(self):
    super().setUp()
    self.log = pathlib.Path(self.create_tempfile(content='x\nlast\n').full_path)

  @parameterized.parameters(
    (-9, 3, 4, 'SIGKILL, out of memory'),
    (-9, 3, 3, 'SIGKILL, by somebody'),
    (-9, None, None, 'SIGKILL, by somebody or out of memory'),
    (-11, 3, 3, 'SIGSEGV'),
    (143, 3, 3, 'received SIGTERM'),
    (3, 3, 3, 'not finite'),
    (1, 3, 3, 'exit code 1, last'),
  )
  def test_told_apart(self, code, before, after, expected):
    told = processes.cause(code, self.log, before, after)
    self.assertIn(expected, told)

  def test_an_exception_is_told_by_what_went_wrong_first(self):
    with self.log.open('a') as out:
      done = subprocess.run(
        [sys.executable, '-c', FAILING], cwd=ROOT, stderr=out, check=False
      )
    self.assertEqual(
      processes.cause(done.returncode, self.log, 0, 0),
      'exit code 1, MemoryError: no 3 GB left',
    )


if __name__ == '__main__':
  absltest.main()
