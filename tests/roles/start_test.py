"""What a restarted island must not spend its time on."""

import gc
import json
import os
import pathlib
import subprocess
import sys
import threading

import jax
import numpy as np
import pytest

from diloco_jax import algorithm as A
from diloco_jax import config as config_lib
from diloco_jax.host import collector
from diloco_jax.host import xla
from diloco_jax.host.clock import RealClock
from diloco_jax.roles.syncer import Syncer
from diloco_jax.runs.method import layout
from diloco_jax.tasks.parameters_only import ParametersOnly
from diloco_jax.transport import grpc
from tests import run_folder
from tests.island.exchanges import Fragments

ROOT = pathlib.Path(__file__).parents[2]
THRESHOLD = 'jax_persistent_cache_min_compile_time_secs'
NOBODY_NEEDS = {'matplotlib', 'pyarrow', 'tensorboardX', 'torch'}
LOOP = """
import json, sys
import numpy as np
import diloco_jax

params = {'w': np.zeros(4, np.float32)}
island = diloco_jax.connect(sys.argv[1], params, token='t', workdir=sys.argv[2])
while not island.should_stop:
  island.step(island.params, tokens=1, loss=1.0)
print(json.dumps(list(sys.modules)))
"""
ROLE = """
import json, sys
from diloco_jax.runtimes.processes import child as role

role._load()
print(json.dumps(list(sys.modules)))
"""


def imported_by(code, *args, env=None):
  printed = subprocess.check_output(
    [sys.executable, '-c', code, *map(str, args)], cwd=ROOT, env=env
  )
  return {x.partition('.')[0] for x in json.loads(printed.splitlines()[-1])}


@pytest.fixture(scope='module')
def own_loop(tmp_path_factory):
  """Runs a loop with a compilation cache; returns its imports and directory."""
  folder = tmp_path_factory.mktemp('own_loop')
  config = config_lib.default_config()
  config.islands, config.steps = 1, 4
  config.sync.fragments, config.sync.period = 1, 2
  params = {'w': np.zeros(4, np.float32)}
  planned = layout.layout(config_lib.resolve(config), params)
  run_folder.make(planned.run, folder / 'run')
  endpoint = grpc.serve('127.0.0.1:0', 't')
  syncer = Syncer(
    planned,
    ParametersOnly(params),
    workdir=folder / 'run',
    endpoint=endpoint,
    clock=RealClock(),
  )
  thread = threading.Thread(target=syncer.run)
  thread.start()
  env = {k: x for k, x in os.environ.items() if 'PERSISTENT_CACHE' not in k}
  env['JAX_COMPILATION_CACHE_DIR'] = str(folder / 'cache')
  try:
    return imported_by(LOOP, endpoint.address, folder / 'own', env=env), folder
  finally:
    syncer.stop('interrupted')
    thread.join()


@pytest.mark.integration
def test_connect_imports_no_models_data_loaders_or_displays(own_loop):
  modules, folder = own_loop
  assert list(folder.glob('own/**/events.out.tfevents.*'))
  assert 'grpc' in modules
  assert not modules & {*NOBODY_NEEDS, 'flax', 'grain', 'orbax', 'rich'}


def test_connect_caches_its_small_programs(own_loop):
  _, folder = own_loop
  assert list((folder / 'cache').iterdir())


@pytest.mark.integration
def test_the_island_role_imports_nothing_for_reports_or_other_formats():
  modules = imported_by(ROLE)
  assert 'optax' in modules
  assert not modules & NOBODY_NEEDS


@pytest.mark.parametrize(
  ('before', 'variable', 'within'),
  [(1.0, False, 0.0), (1.0, True, 1.0), (5.0, False, 5.0)],
)
def test_a_cache_threshold_of_the_user_stays(
  monkeypatch, request, before, variable, within
):
  original = getattr(jax.config, THRESHOLD)
  request.addfinalizer(lambda: jax.config.update(THRESHOLD, original))
  monkeypatch.delenv(THRESHOLD.upper(), raising=False)
  if variable:
    monkeypatch.setenv(THRESHOLD.upper(), str(before))
  jax.config.update(THRESHOLD, before)
  with xla.caching_small_programs():
    assert getattr(jax.config, THRESHOLD) == within
  assert getattr(jax.config, THRESHOLD) == before


def test_equal_fragments_compile_their_codecs_once_and_before_training(caplog):
  host = {name: np.ones(517, np.float32) for name in 'abc'}
  params = jax.device_put(host, jax.devices()[0])
  parts = A.partition(host, 3)
  shardings = jax.tree.map(lambda x: x.sharding, params)
  fragments = Fragments(
    parts, alpha=0.0, upload='int4', download='int4', shardings=shardings
  )
  caplog.set_level('DEBUG', 'jax._src.dispatch')
  message = 'XLA compilation of jit(_send)'
  fragments.warm_up(params)
  assert caplog.text.count(message) == 1
  fragments.take_up([parts.take(host, p) for p in range(3)])
  for p in range(3):
    fragments.capture(params, p, p)
    fragments.delta(p)
  assert caplog.text.count(message) == 1


def test_the_collector_resumes_only_if_it_was_running():
  with collector.paused():
    with collector.paused():
      pass
    assert not gc.isenabled()
  assert gc.isenabled()
