"""Event files, compared with the ones that tensorboardX writes."""

import math
import pathlib
import shutil
from unittest import mock

from absl.testing import absltest
from tensorboardX import event_file_writer
from tensorboardX.proto import event_pb2
from tensorboardX.proto import summary_pb2

from diloco_jax.telemetry import event_file

ROWS = (
  (1, {'loss': 2.5, 'tokens': 3}),
  (128, {'loss/größe': -1e-3, 'x' * 200: 0.0}),
  (2**40, {'large': 2**70, 'infinite': math.inf}),
  (-1, {'beyond_float32': 1e60}),
)


class EventFileTest(absltest.TestCase):
  def test_the_bytes_are_those_of_tensorboardx(self):
    ours, theirs = (pathlib.Path(self.create_tempdir()) for _ in range(2))
    now = 1_700_000_000.25
    with mock.patch('time.time', return_value=now):
      file = event_file.EventFile(ours)
      reference = event_file_writer.EventsWriter(str(theirs / 'events'))
      for step, values in ROWS:
        file.scalars(step, values)
        summary = summary_pb2.Summary(
          value=[{'tag': k, 'simple_value': x} for k, x in values.items()]
        )
        reference.write_event(
          event_pb2.Event(wall_time=now, step=step, summary=summary)
        )
    file.flush()
    reference.close()
    (written,), (expected,) = ours.iterdir(), theirs.iterdir()
    self.assertStartsWith(written.name, expected.name)
    self.assertEqual(written.read_bytes(), expected.read_bytes())


def test_a_deleted_folder_is_no_error(tmp_path):
  events = event_file.EventFile(tmp_path / 'events')
  events.scalars(1, {'loss': 1.0})
  shutil.rmtree(tmp_path / 'events')
  events.flush()
  assert not (tmp_path / 'events').exists()


if __name__ == '__main__':
  absltest.main()
