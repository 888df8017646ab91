"""Stored settings become today's, and no user can choose an earlier behavior."""

import json
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from diloco_jax import config as config_lib
from diloco_jax import main
from diloco_jax.config import resume
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.errors import UserError
from diloco_jax.migrations.settings import Migrated
from diloco_jax.runs import assembly
from diloco_jax.training import starting
from tests.compatibility import archives
from tests.migrations import earlier

RELEASES = sorted(x.parent.name for x in archives.HERE.glob('*/runs.tar.xz'))
SWITCHES = {
  'sync.revision': 2,
  'sync.preemptible': False,
  'sync.adaptive_timeouts': False,
  'sync.tensors': 'legacy',
  'data.reader': 1,
  'inner.fixed_references': False,
  'migrated.divides_data': False,
}


def resolved(settings=()):
  config = config_lib.default_config()
  config.update_from_flattened_dict(dict(settings))
  return config_lib.resolve(config)


@pytest.mark.integration
@pytest.mark.parametrize('release', RELEASES)
def test_every_stored_run_keeps_its_hash_when_it_is_written_again(
  release, tmp_path
):
  paths = archives.shared(release).rglob('config.json')
  documents = {x.parent: json.loads(x.read_text()) for x in paths}
  hashes = {k: x['config_hash'] for k, x in documents.items() if 'config' in x}
  assert hashes
  for folder, stored in hashes.items():
    run = serialization.load(folder)
    serialization.save(run, tmp_path)
    assert serialization.load(tmp_path) == run
    assert schema.config_hash(run) == stored, folder


@pytest.mark.parametrize('path', SWITCHES)
def test_an_earlier_behavior_cannot_be_chosen(path, tmp_path, capsys):
  flag = f'--config.{path}={SWITCHES[path]}'
  assert (
    main.main(['', 'train', '--config=tiny', f'--workdir={tmp_path}', flag])
    == 2
  )
  assert path in capsys.readouterr().err
  config = config_lib.default_config()
  section, name = path.split('.')
  config.update({section: {name: SWITCHES[path]}})
  with pytest.raises(UserError, match=path):
    config_lib.resolve(config)


def test_a_default_run_of_the_last_release_has_the_hash_of_a_new_one():
  stored = earlier.loaded(resolved(), 9)
  assert stored.migrated == Migrated(
    loads_model_state=False,
    indexes_names=False,
    samples_rows=False,
    runs_as_written=False,
  )
  assert schema.config_hash(stored) == schema.config_hash(resolved())


@pytest.mark.parametrize(
  ('changes', 'has_decayed'),
  [
    ({}, True),
    ({'sync.block': True}, False),
    ({'sync.round_members': 'each'}, False),
    ({'sync.adopt': 'overwrite'}, False),
    ({'sync.adopt': 'overwrite', 'sync.pace': 'quorum'}, True),
    ({'sync.block': True, 'sync.token_budget': -1}, True),
    ({'sync.block': True, 'given': ['inner.total_steps']}, True),
    ({'sync.block': True, 'chaos': 'trace.csv', 'chaos_speedup': 1.0}, True),
  ],
)
def test_a_sweep_warns_of_a_run_that_ignored_its_token_budget(
  changes, has_decayed
):
  stored = schema.flatten(schema.to_tree(resolved()))
  del stored['migrated.keeps_token_budget']
  stored |= {'sync.token_budget': 1000} | changes
  run = serialization.from_stored(schema.unflatten(stored))
  assert run.migrated.had_other_rules != has_decayed


def test_a_run_with_a_retired_flag_resumes_without_it():
  chosen = {k: x for k, x in SWITCHES.items() if not k.startswith('migrated')}
  stored = earlier.loaded(resolved(), 2, chosen | {'given': sorted(chosen)})
  assert resume.continued(resolved(), stored) == stored
  assert (stored.data.reader, stored.migrated.divides_data) == (1, False)


@pytest.mark.parametrize(
  ('revision', 'has_workers', 'shards'),
  [(6, False, 6), (7, False, 1), (8, True, 1)],
)
def test_data_parallelism_keeps_its_shards(revision, has_workers, shards):
  asked = resolved({'preset': 'data_parallel', 'sync.islands_max': 6})
  run = resume.continued(asked, earlier.loaded(asked, revision))
  assert (run.has_workers, run.lanes) == (has_workers, shards)
  assert config_lib.protocol_settings(run, (1,), '').lanes == shards


@pytest.mark.parametrize('revision', [2, 3])
def test_a_branch_keeps_only_what_continues_the_data(revision, tmp_path):
  parent = earlier.loaded(resolved(), revision, {'data.reader': 2})
  serialization.save(parent, tmp_path)
  run = resolved({'branch_from': str(tmp_path)})
  assert run.migrated == Migrated(
    divides_data=revision == 3, loads_model_state=False
  )
  assert run.data.reader == 2


def test_a_moved_module_is_found_and_the_checkpoints_keep_their_owner():
  path = 'diloco_jax.{}.inner_optimizer:inner_optimizer'
  tree = earlier.tree(resolved(), 7, {'inner.optimizer': path.format('island')})
  stored = serialization.from_stored(tree, 'stored')
  asked = resolved({'inner.optimizer': path.format('training')})
  assert resume.continued(asked, stored) == stored
  assert stored.checkpoint.first_hash == 'stored'


def test_a_run_that_named_the_triton_kernel_continues_with_auto():
  tree = earlier.tree(resolved(), 9, {'model.attention': 'triton'})
  stored = serialization.from_stored(tree, 'stored')
  assert resume.continued(resolved(), stored).model.attention == 'auto'


class Anchored:
  """Its optimizer pulls the parameters toward their initial values."""

  def init(self, key):
    return {'w': jnp.full(4, 2.0)}, {}

  def loss(self, params, state, batch, key, train):
    return jnp.mean((params['w'] - batch) ** 2), (state, {})

  def batches(self, split, lease):
    while True:
      yield np.ones((8, 4), np.float32)

  def inner_optimizer(self, options):
    def update(grads, initial, params):
      return jax.tree.map(
        lambda g, x, y: y - x - g, grads, params, initial
      ), initial

    return optax.GradientTransformation(lambda params: params, update)


@pytest.mark.parametrize('is_fixed', [False, True])
def test_reference_weights_that_were_offsets_become_the_initial_ones(is_fixed):
  run = earlier.loaded(resolved(), 1, {'inner.fixed_references': is_fixed})
  trainer = assembly.make_trainer(run, Anchored())
  trainer.init()
  trainer.extra = trainer.extra | {'optimizer': {'w': jnp.full(4, -0.5)}}
  start = types.SimpleNamespace(
    global_step=9, rewarm_steps=0, island=0, progress=None, entry=''
  )
  params = trainer.put({'w': np.ones(4, 'f')})
  trainer.state = starting.first_state(
    trainer.train_step, start, params, trainer.extra, is_on_mesh=True
  )
  assert (
    trainer.state.optimizer['w'].tolist() == [-0.5 if is_fixed else 2.0] * 4
  )
