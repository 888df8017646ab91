"""A short run of an island of two processes. CI also runs it on the newest JAX."""

import os
import socket
from unittest import mock

from absl.testing import absltest
import pytest

from tests.cli import train_test


class TwoProcessesTest(absltest.TestCase):
  @pytest.mark.slow
  def test_trains_and_saves_without_using_the_http_proxy(self):
    proxy = self.enter_context(socket.create_server(('127.0.0.1', 0)))
    url = f'http://127.0.0.1:{proxy.getsockname()[1]}'
    self.enter_context(
      mock.patch.dict(os.environ, http_proxy=url, https_proxy=url)
    )
    for name in ('no_proxy', 'no_grpc_proxy', 'grpc_proxy'):
      os.environ.pop(name, None)
    run = train_test.Running(
      self, *train_test.FLAGS, '--config.islands=1', '--config.steps=16',
      '--config.mesh.processes=2', '--config.mesh.fsdp=2',
      '--config.sync.upload=int4', '--config.sync.download=int4',
      '--config.checkpoint.every_s=0.01',
      '--config.metrics.final_eval_tokens=1024',
    )  # fmt: skip
    code, output = run.finish()

    self.assertEqual(code, 0, output)
    summary = run.summary()
    self.assertEqual((summary['status'], summary['faults']), ('ok', []))
    self.assertGreater(summary['tokens_merged'], 0)
    saved = (run.workdir / 'checkpoints' / 'island_0').iterdir()
    self.assertTrue(any(x.name.isdigit() for x in saved))
    log = (run.workdir / 'logs' / 'island_0.log').read_text('utf-8')
    self.assertIn('compiling for 2 CPU devices', log)
    self.assertIn('attention: xla', log)
    self.assertNotIn('detected proxy', log)
    proxy.setblocking(False)
    self.assertRaises(BlockingIOError, proxy.accept)  # Nobody has connected.


if __name__ == '__main__':
  absltest.main()
