"""CI reports the results of its background jobs, and leaves none running."""

import os
import pathlib
import shutil
import subprocess
import sys

import pytest

pytestmark = [
  pytest.mark.integration,
  pytest.mark.skipif(sys.platform != 'linux', reason='needs Linux'),
]

_JOBS = pathlib.Path(__file__).parents[1] / '.ci' / 'jobs.sh'
_PID_NAMESPACE = ('unshare', '--map-root-user', '--pid', '--kill-child')
_LAST_PID = '/proc/sys/kernel/ns_last_pid'


@pytest.fixture
def run(tmp_path):
  def run_script(script, prefix=()):
    # Jobs inherit descriptor 3, so the output only ends when they all have.
    path = tmp_path / 'script'
    path.write_text(f'set -euo pipefail; exec 3>&1; source "$1"\n{script}')
    return subprocess.run(
      [*prefix, 'bash', path, _JOBS],
      cwd=tmp_path,
      env={**os.environ, 'TMPDIR': str(tmp_path)},
      capture_output=True,
      text=True,
      timeout=60,
      check=False,
    )

  return run_script


@pytest.mark.parametrize('code', [0, 3])
def test_a_result_is_kept_when_process_ids_wrap_around(run, code):
  if not shutil.which('unshare') or subprocess.call(
    [*_PID_NAMESPACE, 'sh', '-c', f'echo 1 > {_LAST_PID}']
  ):
    pytest.skip('needs a PID namespace')
  result = run(
    f"""
    job() {{ touch finished; return {code}; }}
    start job
    until [ -e finished ]; do sleep 0.05; done
    for _ in 1 2 3; do
      echo $(($! - 1)) > {_LAST_PID}
      sleep 0.05 # This command gets the job's ID if that is free.
    done
    wait_for_background
    """,
    _PID_NAMESPACE,
  )
  assert (result.returncode, result.stderr) == (code, '')


@pytest.mark.parametrize(
  ('failure', 'code'), [('(exit 3)', 3), ('kill -KILL $BASHPID', 137)]
)
def test_a_job_stops_at_its_first_failure_and_fails_ci(run, failure, code):
  result = run(f"""
    bad() {{ echo before; {failure}; echo after; }}
    good() {{ echo good; }}
    start bad
    start good
    run waiting wait_for_background
  """)
  assert result.returncode == code
  assert 'before\ngood\n=== FAILED' in result.stdout


def test_each_wait_prints_only_the_new_jobs(run):
  result = run("""
    first() { echo first; }
    second() { sleep 0.1; echo second; }
    start first
    wait_for_background
    start second
    wait_for_background
  """)
  assert (result.returncode, result.stdout) == (0, 'first\nsecond\n')


@pytest.mark.parametrize(
  ('work', 'end', 'code'),
  [
    ('touch started', 'exit 3', 3),
    ("sh -c ': > started; exec sleep 120'", 'exit 3', 3),
    ('touch started', 'kill -KILL $$', 137),
  ],
)
def test_jobs_end_when_the_script_does(run, work, end, code):
  script = f"""
    job() {{ {work}; }}
    start job
    until [ -e started ]; do sleep 0.05; done
    {end}
  """
  # The outer shell reaps the script, which would otherwise remain a zombie.
  assert run(script, ('sh', '-c', '"$@"; exit $?', 'sh')).returncode == code
