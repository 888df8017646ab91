"""Where a syncer listens."""

import pathlib

from absl.testing import absltest

from diloco_jax import config as config_lib
from diloco_jax.runs.directory import discovery
from diloco_jax.runs.directory import listening


class ListenTest(absltest.TestCase):
  def test_one_that_comes_back_takes_its_port_on_the_host_that_is_asked(self):
    folder = pathlib.Path(self.create_tempdir().full_path)
    (folder / 'token').write_text('token')
    run = config_lib.resolve(config_lib.default_config())
    first = listening.listen(run, folder)
    first.close()
    path = discovery.address_path(folder)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(first.address)
    port = first.address.rpartition(':')[2]
    again = listening.listen(run, folder, host='localhost')
    self.addCleanup(again.close)
    self.assertEqual(again.address, f'localhost:{port}')


if __name__ == '__main__':
  absltest.main()
