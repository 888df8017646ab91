"""With default settings, the network learns neither the token nor the weights."""

import json
import pathlib
import shutil
import subprocess

import pytest

from tests import companions

NAMESPACE = ('unshare', '--map-root-user', '--net')


@pytest.mark.slow
@pytest.mark.parametrize(
  'tls', [True, pytest.param(False, marks=pytest.mark.extended)]
)
def test_a_relay_and_an_impostor_learn_something_only_without_tls(
  tls, tmp_path
):
  if not shutil.which('unshare') or subprocess.call([*NAMESPACE, 'true']):
    pytest.skip('needs network namespaces')
  script = pathlib.Path(__file__).with_name('eavesdropper.py')
  command = [*NAMESPACE, *companions.command(str(script), str(tls))]
  done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
  assert done.returncode == 0, done.stderr
  found = json.loads(done.stdout.splitlines()[-1])
  assert found == dict.fromkeys(('token', 'weights', 'posed'), not tls)
