"""The thread of the tape: what is promised once a line is on disk."""

import errno
import pathlib
import threading
from unittest import mock

from absl.testing import absltest

from diloco_jax.host import clock
from diloco_jax.roles import recorder as recorder_lib


class RecorderTest(absltest.TestCase):
  def test_a_log_that_nobody_reads_stops_no_merge(self):
    """As with `syncer | tee log` once tee is gone."""
    written = threading.Event()

    def gone(line):
      raise BrokenPipeError(line['kind'])

    path = pathlib.Path(self.create_tempdir().full_path) / 'tape.jsonl'
    recorder = recorder_lib.Recorder(path, clock.RealClock(), self.fail, gone)
    recorder.append('joined', {'island': 1})
    recorder.append_durably('merge', {'fragment': 0}, written.set)
    self.assertTrue(written.wait(30.0))
    recorder.close()
    self.assertIn('"merge"', path.read_text())

  def test_an_island_goes_on_where_the_disk_does_not(self):
    """Whoever hands a line over holds the machine's lock."""
    path = pathlib.Path(self.create_tempdir().full_path) / 'tape.jsonl'
    failures = []
    stuck = threading.Event()
    self.addCleanup(stuck.set)

    class Disk:
      """Takes nothing, at first for ever and then with an error."""

      def __init__(self, path, sealing):
        del path, sealing

      def append(self, *args, **kwargs):
        del args, kwargs
        stuck.wait()
        raise OSError(errno.EIO, 'gone')

      def close(self):
        pass

    self.enter_context(mock.patch.object(recorder_lib.tape, 'TapeWriter', Disk))
    self.enter_context(mock.patch.object(recorder_lib, 'QUEUE_MAX', 5))
    recorder = recorder_lib.Recorder(
      path, clock.RealClock(), failures.append, waits=False
    )
    for _ in range(20):
      recorder.append('note', {})
    stuck.set()
    recorder.close()
    self.assertLen(failures, 1)


if __name__ == '__main__':
  absltest.main()
