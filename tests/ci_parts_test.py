"""The scripts in .ci run their parts, here on a project with a few tiny tests."""

import os
import pathlib
import re
import shlex
import shutil
import signal
import subprocess
import sys

import pytest

pytestmark = [
  pytest.mark.integration,
  pytest.mark.skipif(sys.platform != 'linux', reason='needs Linux'),
]
ROOT = pathlib.Path(__file__).parents[1]
KILLING = """
@pytest.mark.parametrize('k', range(6))
def test_it(k):
  ran = pathlib.Path('ran')
  with ran.open('a') as file:
    file.write(str(k))
  if k in (2, 4) and ran.read_text().count(str(k)) == 1:
    os.killpg(0, signal.SIGKILL)
"""


@pytest.fixture
def project(tmp_path):
  shutil.copytree(ROOT / '.ci', tmp_path / '.ci')
  with (tmp_path / '.ci/tools.sh').open('a') as file:
    for name in re.findall(
      r'^(install_\w+|keep_temporary\w+|prefer_\w+)\(',
      (ROOT / '.ci/tools.sh').read_text(),
      re.M,
    ):
      file.write(f'{name}() {{ :; }}\n')
  for name in 'tests/generated', '.venv/bin':
    (tmp_path / name).mkdir(parents=True)
  shutil.copy(ROOT / 'tests/resumable.py', tmp_path / 'tests')
  python = tmp_path / '.venv/bin/python'
  python.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} "$@"\n')
  python.chmod(0o755)
  return tmp_path


def write(project, text, name='tests/a_test.py'):
  (project / name).write_text(
    'import os, pathlib, signal, unittest, pytest\n'
    f'pytestmark = pytest.mark.extended\n{text}'
  )


def call(project, *words):
  variables = {
    'TMPDIR': str(project),
    'PYTEST_DISABLE_PLUGIN_AUTOLOAD': '1',
    'PYTEST_PLUGINS': 'xdist.plugin',
    'PYTEST_ADDOPTS': '--rootdir=.',
  }
  return subprocess.run(
    words,
    cwd=project,
    env=os.environ | variables,
    capture_output=True,
    text=True,
    start_new_session=True,
    check=False,
  )


def test_a_part_that_is_killed_twice_repeats_no_passed_test(project):
  write(project, KILLING)
  parts = project / '.ci/parts.sh'  # One process makes the order definite.
  parts.write_text(parts.read_text().replace('--numprocesses=2', ''))
  codes = [call(project, '.ci/extended', 'sweeps').returncode for _ in range(4)]
  assert codes == [-signal.SIGKILL, -signal.SIGKILL, 0, 0]
  assert (project / 'ran').read_text() == '012' + '234' + '45'
  write(project, f'{KILLING}\n# The code has changed.')
  assert '= 6 passed' in call(project, '.ci/extended', 'sweeps').stdout


def test_an_edit_of_the_docs_or_a_fix_repeats_few_tests(project):
  def said(*options):
    return call(project, '.ci/extended', *options, 'sweeps').stdout

  write(
    project, 'def test_docs(): open("README.md").close()', 'tests/b_test.py'
  )
  write(project, 'def test_good(): pass\ndef test_bad(): assert False')
  (project / 'README.md').write_text('first')
  assert '1 failed, 2 passed' in said()
  write(project, 'def test_good(): pass\ndef test_bad(): pass')
  assert '2 passed earlier' in said('--after-fix')
  (project / 'README.md').write_text('second')
  assert re.search('2 passed earlier.*= 1 passed', said(), re.S)


def test_parallel_workers_repeat_only_what_has_failed(project):
  text = """
def test_good():
  pass

class Case(unittest.TestCase):
  def test_subtest(self):
    with self.subTest():
      assert os.path.exists('repaired')
"""
  write(project, text, 'tests/generated/programs_test.py')
  assert call(project, '.ci/extended', 'generated').returncode == 1
  (project / 'repaired').touch()
  for count in 1, 2:
    done = call(project, '.ci/extended', 'generated')
    assert done.returncode == 0
    assert f'{count} passed earlier' in done.stdout


@pytest.mark.parametrize(
  ('text', 'code'),
  [
    ('def test_it(): pytest.skip("no accelerator: set it")', 0),
    ('@pytest.mark.skip("needs the extra cuda")\ndef test_it(): pass', 1),
    ('class T(unittest.TestCase):\n  def test_it(x): x.skipTest("cuda")', 1),
    ('pytest.importorskip("no_such_module")', 1),
  ],
)
def test_a_skip_needs_a_listed_reason(project, text, code):
  write(project, text)
  done = call(project, '.ci/extended', 'sweeps')
  assert done.returncode == code
  assert ('does not allow this skip' in done.stdout) == bool(code)


def test_the_whole_run_has_the_parts_of_the_matrix(project):
  parts = project / '.ci/parts.sh'
  names = re.findall(r'^part_(\w+)\(', parts.read_text(), re.M)
  assert names == re.findall(
    r'^(\w+) +(?:run|extended|-)', parts.read_text(), re.M
  )
  with parts.open('a') as file:
    file.writelines(f'part_{x}() {{ echo ran {x}; }}\n' for x in names)
  ran = re.findall(r'^ran (\w+)', call(project, '.ci/run').stdout, re.M)
  assert sorted(ran) == sorted(
    call(project, '.ci/run', '--list').stdout.split()
  )
  ran = re.findall(r'^ran (\w+)', call(project, '.ci/extended').stdout, re.M)
  assert sorted(ran) == sorted(
    re.findall(r'^(\w+) +extended', parts.read_text(), re.M)
  )
  assert call(project, '.ci/run', 'lint', 'unknown').returncode == 2
