"""The pytest plugin of `.ci/extended`: it repeats no passed test, and allows few skips.

The file `--passed` gets a line for each test as soon as its teardown has passed.
Run as a script, this module prints the digest of the code to which that file belongs.
Markdown files count only for the tests whose own file names one.
"""

import functools
import hashlib
import importlib.metadata
import json
import pathlib
import re
import sys

import pytest

# The beginning of each message with which a test may skip, and the reason.
ALLOWED_SKIPS = {
  'no accelerator': 'The checks run on a CPU.',
  'needs the extra tpu': 'The checks do not install libtpu.',
  'needs the package tensorflow-datasets': 'The extra tfds is not pinned.',
  'this CPU or compiler rounds differently': 'Stored merges replay bit for bit.',
}
_FOLDERS = ('.ci', 'colabs', 'diloco_jax', 'docs', 'experiments', 'tests')
_FILES = ('*.md', '*.py', '*.toml', 'constraints*.txt')


def _digest(root, *, of_markdown):
  digest = hashlib.sha256()
  patterns = *_FILES, *(f'{x}/**/*' for x in _FOLDERS)
  for path in sorted(x for pattern in patterns for x in root.glob(pattern)):
    is_wanted = (path.suffix == '.md') == of_markdown
    if is_wanted and path.is_file() and '__pycache__' not in path.parts:
      digest.update(bytes(path.relative_to(root)))
      digest.update(hashlib.sha256(path.read_bytes()).digest())
  return digest.hexdigest()[:16]


def code_digest(root):
  """Identifies the project's code, the interpreter and the installed packages."""
  packages = {(x.name, x.version) for x in importlib.metadata.distributions()}
  parts = sys.version, sorted(packages), _digest(root, of_markdown=False)
  return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]


@functools.cache
def _reads_markdown(file):
  return bool(re.search(r"""\.md['"]""", file.read_text('utf-8')))


def _fail_if_skipped(report):
  if report.skipped and not hasattr(report, 'wasxfail'):
    reason = report.longrepr[2].removeprefix('Skipped: ')
    if not reason.startswith(tuple(ALLOWED_SKIPS)):
      report.outcome = 'failed'
      report.longrepr = f'ALLOWED_SKIPS does not allow this skip: {reason}'
  return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
  return _fail_if_skipped((yield))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
  return _fail_if_skipped((yield))


class _Record:
  """The passed tests. With pytest-xdist, only the controller uses the file."""

  def __init__(self, config):
    self._path = pathlib.Path(config.option.passed)
    self._is_worker = hasattr(config, 'workerinput')
    if self._is_worker:
      self._earlier = set(config.workerinput['passed'])
    else:
      self._path.touch()
      self._earlier = set(self._path.read_text().splitlines())
    self._root, self._every = config.rootpath, config.option.every
    self._markdown = _digest(self._root, of_markdown=True)
    self._not_passed = set()
    self._left_out = 0

  def _line(self, nodeid):
    is_of_docs = _reads_markdown(self._root / nodeid.partition('::')[0])
    return json.dumps([nodeid, self._markdown] if is_of_docs else nodeid)

  @pytest.hookimpl(optionalhook=True)
  def pytest_configure_node(self, node):
    node.workerinput['passed'] = list(self._earlier)

  @pytest.hookimpl(trylast=True)
  def pytest_collection_modifyitems(self, config, items):
    chosen = items[:: self._every]
    kept = [x for x in chosen if self._line(x.nodeid) not in self._earlier]
    self._left_out = len(chosen) - len(kept)
    items[:] = kept
    if self._is_worker:
      config.workeroutput['left_out'] = self._left_out

  @pytest.hookimpl(optionalhook=True)
  def pytest_testnodedown(self, node):
    output = getattr(node, 'workeroutput', {})  # A crashed worker has none.
    self._left_out = output.get('left_out', self._left_out)

  def pytest_runtest_logreport(self, report):
    if not report.passed:
      self._not_passed.add(report.nodeid)
    is_over = report.when == 'teardown' and not self._is_worker
    if is_over and report.nodeid not in self._not_passed:
      # The newline comes first, because a kill may have cut the last line short.
      with self._path.open('a') as file:
        file.write(f'\n{self._line(report.nodeid)}')

  def pytest_sessionfinish(self, session, exitstatus):
    if self._left_out and exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
      session.exitstatus = pytest.ExitCode.OK

  def pytest_terminal_summary(self, terminalreporter):
    if self._left_out:
      terminalreporter.line(f'{self._left_out} passed earlier with this code')


def pytest_addoption(parser):
  parser.addoption('--passed', help='Lists the passed tests.')
  parser.addoption('--every', type=int, default=1, help='Runs every Nth test.')


def pytest_configure(config):
  if (
    not config.option.setuponly
  ):  # Such a run reports tests that it has not run.
    config.pluginmanager.register(_Record(config))


if __name__ == '__main__':
  print(code_digest(pathlib.Path(__file__).parents[1]))
