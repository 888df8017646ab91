"""Settings of the test run; they must be there before jax is imported.

They are environment variables, so that the processes that a test starts have
them too and tests that need no jax do not import it.
"""

import contextlib
import gc
import itertools
import os
import pathlib
import shutil
import tempfile
import time

from absl import flags
import pytest

from diloco_jax.host import cgroups
from tests import atomic_cache
from tests import long_variants
from tests import real_time

pytest.register_assert_rewrite('tests.conformance.programs')

# Each worker has an XLA of its own, and some tests start several processes more.
WORKERS_MAX = 4
# Seconds after which a test fails, by its marker. They end a test that hangs, and
# allow for a slow machine on which the test has the lowest priority.
TIMEOUTS_S = {'extended': 7200, 'untimed': 1800, 'slow': 900, '': 400}

_scratch = pathlib.Path(tempfile.mkdtemp(prefix='diloco_jax_tests_'))

# A variable of its own: JAX's is set on many machines with an accelerator,
# and all but the tests that are marked so are meant for CPU.
_platforms = os.environ.get('TEST_PLATFORMS', 'cpu').split(',')
os.environ['JAX_PLATFORMS'] = ','.join(dict.fromkeys([*_platforms, 'cpu']))
os.environ['JAX_NUMPY_RANK_PROMOTION'] = 'raise'

# Most tests take far longer to compile their tiny models than to run them, and
# these settings more than halve the compilation time on a CPU.
if _platforms == ['cpu'] and os.environ.get('TEST_XLA_DEFAULTS') != '1':
  os.environ['JAX_DISABLE_MOST_OPTIMIZATIONS'] = '1'

# One compilation cache for all tests of this process and those it starts:
# compiling is the larger part of the time, and many tests compile the same
# step. Tests side by side have one each, because JAX may read an entry that
# another process is still writing. They exchange entries between tests, through
# the folder TEST_COMPILED, which must be on the same file system.
_compiled = _scratch / 'compiled'
_shared = pathlib.Path(
  os.environ.setdefault('TEST_COMPILED', str(_scratch / 'shared'))
)
os.environ['JAX_COMPILATION_CACHE_DIR'] = str(_compiled)
# XLA's own caches would put the path of that folder into every key.
os.environ['JAX_PERSISTENT_CACHE_ENABLE_XLA_CACHES'] = 'none'
os.environ['JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS'] = '0'
os.environ['JAX_PERSISTENT_CACHE_MIN_ENTRY_SIZE_BYTES'] = '-1'
atomic_cache.install()
real_time.install()

# Token caches and the record of trusted code stay out of the user's folders.
os.environ['XDG_CACHE_HOME'] = str(_scratch / 'cache')
os.environ['XDG_STATE_HOME'] = str(_scratch / 'state')

# Temporary files of absltest, apart from those of other runs. It reads a flag
# for them, and pytest parses none.
os.environ['TEST_TMPDIR'] = str(_scratch / 'files')
flags.FLAGS.mark_as_parsed()

# Tracing allocates many objects, and each full collection scans JAX's caches.
gc.set_threshold(20_000, 20, 20)
_freezes = itertools.count(1)


def _names_no_files(config):
  return config.args_source is config.ArgsSource.TESTPATHS


def pytest_xdist_auto_num_workers(config):
  """Only a whole tier without slow tests is spread over the cores.

  Slow tests use and time the whole machine, those of an accelerator own it,
  and whoever names files wants to see their output.
  """
  is_tier = _names_no_files(config) and 'not slow' in config.option.markexpr
  return min(cgroups.cores(), WORKERS_MAX) if is_tier else 0


@pytest.hookimpl(tryfirst=True)  # Before `-m` selects by the markers.
def pytest_collection_modifyitems(config, items):
  """Sets timeouts, and leaves out the tiers that the command has not asked for."""
  for item in list(long_variants.left_out(items)):
    item.add_marker(pytest.mark.extended)
  left_out = set() if 'extended' in config.option.markexpr else {'extended'}
  is_plain = config.option.markexpr == 'not slow' and not config.option.keyword
  if is_plain and _names_no_files(config):
    left_out.add('integration')
  kept, deselected = [], []
  for item in items:
    markers = {'', *(x.name for x in item.iter_markers())}
    timeout_s = max(TIMEOUTS_S.get(x, 0) for x in markers)
    item.add_marker(pytest.mark.timeout(timeout_s))
    (kept if left_out.isdisjoint(markers) else deselected).append(item)
  config.hook.pytest_deselected(items=deselected)
  items[:] = kept


def _freeze_survivors():
  """Keeps modules and JAX's caches out of the collection that ends each run."""
  if next(_freezes) % 25 == 0:
    gc.unfreeze()  # Some have since become garbage, such as cleared caches.
  gc.collect()
  gc.freeze()


def pytest_collection_finish():
  _freeze_survivors()


def pytest_sessionstart():
  for folder in _compiled, _shared:
    folder.mkdir(parents=True, exist_ok=True)
  _exchange_programs()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol():
  real_time.uses.clear()
  began = time.monotonic()
  result = yield
  if time.monotonic() - began > 0.5:  # A shorter test has compiled little.
    _exchange_programs()
    _freeze_survivors()
  return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
  result = yield
  if real_time.uses and item.get_closest_marker('untimed'):
    pytest.fail(f'This test is marked untimed, but {real_time.uses[0]}.')
  return result


@pytest.fixture(autouse=True)
def _keep_traces(request, monkeypatch):
  """Clearing JAX's caches for each run would make most tests a third slower."""
  if not any(x in request.node.nodeid for x in ('sweep', 'runs/identity/')):
    name = 'diloco_jax.runs.assembly.jax_context.forget_traces'
    monkeypatch.setattr(name, lambda *_: None)


def _exchange_programs():
  for source, target in (_compiled, _shared), (_shared, _compiled):
    for name in set(os.listdir(source)) - set(os.listdir(target)):
      with contextlib.suppress(OSError):  # Another process may have been first.
        os.link(source / name, target / name)


def pytest_unconfigure(config):
  del config
  shutil.rmtree(_scratch, ignore_errors=True)
