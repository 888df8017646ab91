"""The status page beside a run: where it is, and when it cannot be."""

import contextlib
import json
import pathlib
import socket
import types
import urllib.request

from absl.testing import absltest
import pytest

from diloco_jax import config as config_lib
from diloco_jax import errors
from diloco_jax.run_dir import RunDir
from diloco_jax.status import serving
from tests.cli import train_test
from tests.status import hostile
from tests.telemetry import synthetic_run as synthetic


def resolved(**metrics):
  config = config_lib.default_config()
  config.metrics.update(metrics)
  return config_lib.resolve(config)


class ServingTest(absltest.TestCase):
  def setUp(self):
    super().setUp()
    self.workdir = pathlib.Path(self.create_tempdir().full_path) / 'run'
    synthetic.write_run(self.workdir)
    self.address = RunDir(self.workdir).status_address

  def test_its_address_is_in_the_folder_while_it_is_served(self):
    other = self.workdir.parent / 'other'
    synthetic.write_run(other, tape_lines=[])
    # Two runs on one machine do not meet.
    with serving.serving(resolved(), other):
      with serving.serving(resolved(), self.workdir):
        url = self.address.read_text()
        with urllib.request.urlopen(f'{url}status.json') as answer:
          told = json.load(answer)
        self.assertEqual(told['figures']['merges'], 6)
      self.assertFalse(self.address.exists())
      self.assertTrue(RunDir(other).status_address.exists())

  def test_no_page_is_wanted(self):
    with serving.serving(resolved(status_port=-1), self.workdir):
      self.assertFalse(self.address.exists())

  def test_a_port_that_is_taken_is_one_line(self):
    with serving.serving(resolved(), self.workdir):
      port = int(self.address.read_text().rsplit(':', 1)[1].strip('/'))
      again = serving.serving(resolved(status_port=port), self.workdir)
      with self.assertRaises(errors.UserError) as raised:
        again.__enter__()
    (problem,) = raised.exception.problems
    self.assertEqual(problem.where, 'metrics.status_port')
    self.assertIn(str(port), problem.got)

  def test_others_are_let_in_only_where_there_is_a_token(self):
    run = resolved(status_address='0.0.0.0')
    with self.assertRaises(errors.UserError):
      serving.serving(run, self.workdir).__enter__()

  def test_a_folder_without_a_run(self):
    with self.assertRaises(errors.UserError) as raised:
      serving.serve_folder(self.workdir / 'tape', '127.0.0.1', 0)
    self.assertLen(raised.exception.problems, 1)

  def test_what_a_syncer_has_heard_of_islands(self):
    report = types.SimpleNamespace(
      step=10, tokens=4000, reported_at=7.0, loss=2.5, state='training'
    )
    speed = types.SimpleNamespace(step_time_s=0.5)
    island = types.SimpleNamespace(report=report, speed=speed)
    new = types.SimpleNamespace(report=types.SimpleNamespace(step=0))
    state = types.SimpleNamespace(islands={-1: island, 0: island, 1: new})
    self.assertEqual(
      serving.newest_rows(lambda: state)(),
      {
        0: {
          't_s': 7.0, 'state': 'training', 'step': 10, 'loss': 2.5,
          'tokens_per_s': 800.0,
        }
      },
    )  # fmt: skip


class LiveTest(absltest.TestCase):
  @pytest.mark.slow
  @pytest.mark.extended
  def test_a_thousand_bad_requests_leave_a_run_unharmed(self):
    run = train_test.Running(
      self, *train_test.FLAGS, '--config.islands=2', '--config.steps=1200'
    )
    run.wait_for_step(0, 40)
    url = RunDir(run.workdir).status_address.read_text()
    host, port = url.removeprefix('http://').strip('/').rsplit(':', 1)
    token = (run.workdir / 'token').read_bytes().strip()
    slow = []
    for k, pieces in enumerate(hostile.requests(1000)):
      client = socket.create_connection((host, int(port)), timeout=60)
      with contextlib.suppress(ConnectionError):
        for piece in pieces:
          client.sendall(piece)
        if k % 20 and k % 7:
          self.assertNotIn(token, client.recv(1 << 16))
      if k % 20:
        client.close()
      else:
        slow.append(client)  # it never says more
    self.assertIsNone(run.process.poll(), 'the run ended before they did')
    for client in slow:
      client.close()
    with urllib.request.urlopen(f'{url}status.json') as answer:
      self.assertGreater(json.load(answer)['figures']['merges'], 0)
    code, output = run.finish()
    self.assertEqual(code, 0, output)
    summary = run.summary()
    self.assertEqual((summary['status'], summary['faults']), ('ok', []))
    self.assertEmpty(run.lines('lapsed'))
    self.assertNotIn('Traceback', output)


if __name__ == '__main__':
  absltest.main()
