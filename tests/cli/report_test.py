"""What `report` says of a run that has ended."""

import json
import os
import pathlib

from absl.testing import absltest

import diloco_jax
from diloco_jax.runs.directory import report
from tests.runtimes.threads_test import LineTask
from tests.runtimes.threads_test import make_config


class ReportTest(absltest.TestCase):
  def test_what_only_the_launcher_knew_is_kept(self):
    folder = pathlib.Path(self.create_tempdir().full_path)
    diloco_jax.run(LineTask(), make_config(steps=6), 'virtual', folder)
    path, tape = folder / 'summary.json', folder / 'tape' / 'syncer.jsonl'
    summary = json.loads(path.read_text())
    missed = {'ok': False, 'criteria': {}}
    path.write_text(json.dumps({**summary, 'chaos': missed}))
    self.assertEqual(report.close_books(folder), 1)
    self.assertEqual(json.loads(path.read_text())['chaos'], missed)
    # Where the run has gone on since, that is of the past.
    newer_ns = path.stat().st_mtime_ns + 10**9
    os.utime(tape, ns=(newer_ns, newer_ns))
    self.assertEqual(report.close_books(folder), 0)
    self.assertNotIn('chaos', json.loads(path.read_text()))


if __name__ == '__main__':
  absltest.main()
