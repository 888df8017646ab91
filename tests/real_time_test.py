"""The test run has timeouts, and keeps real time out of the untimed tests."""

import os
import subprocess
import sys

import pytest

from tests import real_time
from tests import releases

SUITE = """
import time
import pytest
from diloco_jax.host import loop

@pytest.mark.untimed
def test_clock():
  with pytest.raises(TypeError):
    loop.Loop()

@pytest.mark.untimed
def test_no_clock():
  pass

@pytest.mark.timeout(0.1)
def test_hang():
  time.sleep(600)
"""


def test_every_test_has_a_timeout(request):
  assert all(x.get_closest_marker('timeout') for x in request.session.items)


@pytest.mark.integration
def test_a_real_clock_and_a_hang_fail(tmp_path):
  (tmp_path / 'suite_test.py').write_text(SUITE)
  done = subprocess.run(
    [sys.executable, '-m', 'pytest', '-p', 'tests.conftest', '-q'],
    cwd=tmp_path,
    env=os.environ | {'PYTHONPATH': str(releases.ROOT)},
    capture_output=True,
    text=True,
  )
  assert '2 failed, 1 passed' in done.stdout
  assert 'marked untimed, but it runs a syncer' in done.stdout
  assert 'Timeout' in done.stdout


@pytest.mark.parametrize(
  ('command', 'is_timed'),
  [
    ('python -m diloco_jax train --config=tiny', True),
    ('python -m diloco_jax island --invite=a', True),
    ('python -m diloco_jax.launch.role syncer', True),
    ('python -m diloco_jax train --config.launch.runtime=virtual', False),
    ('python -m diloco_jax export --workdir=run', False),
  ],
)
def test_commands(command, is_timed):
  assert real_time.starts_the_protocol(command) == is_timed
