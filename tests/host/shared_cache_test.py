"""The shared compilation cache is right, bounded, private and never in the way."""

import os
import types

import jax
import numpy as np
import pytest

import diloco_jax
from diloco_jax.host import compile_cache
from diloco_jax.host import private_jax
from diloco_jax.host import program_cache
from diloco_jax.host import shared_cache
from tests.training import optimizer_state_test as line

_THRESHOLD = 'jax_persistent_cache_min_compile_time_secs'


@pytest.fixture(name='configure')
def _configure():
  before = jax.config.values
  yield jax.config.update
  for name, value in before.items():
    if jax.config.values[name] != value:
      jax.config.update(name, value)
  compile_cache._set(before['jax_compilation_cache_dir'])


@pytest.fixture(name='folder', autouse=True)
def _folder(tmp_path, monkeypatch, configure):
  """Gives the process JAX's default settings, and a cache folder of its own."""
  monkeypatch.setenv('XDG_CACHE_HOME', str(tmp_path))
  monkeypatch.delenv(_THRESHOLD.upper())
  configure(_THRESHOLD, 1.0)
  compile_cache._set(None)
  return tmp_path / 'diloco_jax' / 'compiled'


@pytest.fixture(name='hits')
def _hits():
  found = []

  def listen(event, **_):
    if event.endswith('/cache_hits'):
      found.append(event)

  jax.monitoring.register_event_listener(listen)
  yield found
  jax.monitoring.unregister_event_listener(listen)


def apply(function=lambda x: x + 1):
  """Compiles a function as a new process would, and returns its value at 2."""
  with compile_cache.using(shared_cache.folder()):
    return jax.jit(lambda x: function(x))(np.float32(2)).item()


def test_a_program_is_reused_and_the_settings_come_back(folder, hits):
  before = jax.config.values
  assert (apply(), len(hits)) == (3, 0)
  assert (apply(), len(hits)) == (3, 1)
  assert jax.config.values == before
  assert jax.jit(lambda x: x + 7)(np.float32(2)) == 9
  (entry,) = folder.iterdir()
  assert not (entry.stat().st_mode | folder.stat().st_mode) & 0o077


def test_a_large_constant_and_a_callback_are_never_stale():
  for value in 1, 2:
    table = np.zeros(2**18, np.float32)
    table[100_000] = value
    assert apply(lambda x, y=table: (x * y).max()) == 2 * value

    def answer(_, y=value):
      return np.float32(y)

    assert apply(lambda x, f=answer: jax.pure_callback(f, x, x)) == value


def test_each_kind_of_machine_has_its_own_programs(folder, hits, monkeypatch):
  apply()
  monkeypatch.setattr(shared_cache, '_machine', lambda: 'without AVX')
  assert (apply(), hits, len(list(folder.iterdir()))) == (3, [], 2)


@pytest.mark.parametrize(
  'damage',
  [
    lambda x: x.write_bytes(b''),
    lambda x: x.write_bytes(x.read_bytes()[:-9]),
    lambda x: x.chmod(0o666),
    lambda x: x.write_bytes(
      x.read_bytes()[:99] + b'damage' + x.read_bytes()[105:]
    ),
  ],
)
def test_a_damaged_entry_is_replaced_silently(folder, hits, damage):
  apply()
  damage(*folder.iterdir())
  assert (apply(), len(hits)) == (3, 0)
  assert (apply(), len(hits)) == (3, 1)


def test_a_program_that_cannot_be_loaded_is_compiled(hits, monkeypatch):
  apply()
  monkeypatch.setattr(shared_cache._Store, 'get', lambda *_: b'no program')
  assert (apply(), hits) == (3, [])


def test_a_full_disk_leaves_no_file(folder, monkeypatch):
  def replace(*_):
    raise OSError('No space left on device')

  monkeypatch.setattr(os, 'replace', replace)
  assert apply() == 3 and not list(folder.iterdir())


def test_a_folder_that_is_unwritable_or_not_private_is_not_used(folder):
  folder.parent.touch()
  assert apply() == 3
  folder.parent.unlink()
  folder.mkdir(parents=True)
  folder.chmod(0o775)
  assert apply() == 3 and not list(folder.iterdir())
  folder.chmod(0o755)
  assert apply() == 3 and list(folder.iterdir())


@pytest.mark.parametrize(
  ('name', 'value'),
  [
    ('jax_enable_compilation_cache', False),
    ('jax_compilation_cache_max_size', 0),
    ('jax_compilation_cache_dir', ''),
  ],
)
def test_it_can_be_turned_off(folder, configure, name, value):
  configure(name, value)
  assert apply() == 3 and not folder.exists()


def test_a_dump_needs_every_program_compiled(monkeypatch):
  monkeypatch.setenv('XLA_FLAGS', '--xla_dump_to=dump')
  assert shared_cache.folder() is None


def test_a_cache_that_the_user_sets_during_a_run_takes_over(folder, tmp_path):
  with compile_cache.using(shared_cache.folder()):
    compile_cache._set(str(tmp_path / 'own'))
    assert apply() == 3
  assert jax.config.jax_compilation_cache_dir == str(tmp_path / 'own')
  assert list(tmp_path.glob('own/*-cache')) and not list(folder.iterdir())


@pytest.mark.parametrize('bound', ['bytes', 'entries'])
def test_the_least_recently_used_programs_are_deleted(
  configure, monkeypatch, bound
):
  if bound == 'bytes':
    configure('jax_compilation_cache_max_size', 3500)
  else:
    monkeypatch.setattr(shared_cache, '_ENTRIES_MAX', 3)
  store = shared_cache._Store(shared_cache.folder())
  for age, key in enumerate('abc'):
    store.put(key, bytes(1000))
    os.utime(store._path(key), (age, age))
  assert store.get('a')
  store.put('d', bytes(1000))
  assert [x for x in 'abcd' if store.get(x)] == ['a', 'c', 'd']


def test_a_huge_program_is_not_stored(folder, monkeypatch):
  monkeypatch.setattr(shared_cache, '_PROGRAM_BYTES_MAX', 100)
  assert apply() == 3 and not list(folder.iterdir())


def test_a_tpu_does_not_read_a_program_without_chip_0(monkeypatch):
  keys = []
  monkeypatch.setattr(shared_cache._Store, 'get', lambda _, x: keys.append(x))
  monkeypatch.setattr(jax, 'default_backend', lambda: 'tpu')
  backend = types.SimpleNamespace(platform='tpu', runtime_type='pjrt')
  with compile_cache.using(shared_cache.folder()):
    read = private_jax.compilation_cache().get_executable_and_time
    for chip in 0, 1:
      read(f'chip {chip}', None, backend, [types.SimpleNamespace(id=chip)])
  assert keys == ['chip 0']


@pytest.mark.integration
def test_runs_and_sweeps_share_programs_with_the_same_result(
  folder, hits, tmp_path, monkeypatch
):
  monkeypatch.setattr(
    program_cache, '_TOTAL_SIZE_MAX', 0
  )  # As in a new process.
  monkeypatch.setattr(program_cache, '_kept', {})
  config = line.settings(16)
  jax.clear_caches()
  first = diloco_jax.run(line.Line(), config, runtime='virtual')
  entries = set(folder.iterdir())
  jax.clear_caches()
  hits.clear()
  again = diloco_jax.run(line.Line(), config, runtime='virtual')
  assert hits and set(folder.iterdir()) == entries
  jax.tree.map(np.testing.assert_array_equal, again.params, first.params)
  hits.clear()
  diloco_jax.sweep(config, tmp_path / 'sweep', task=line.Line(), baseline=False)
  assert hits and not (tmp_path / 'sweep' / 'cache').exists()
