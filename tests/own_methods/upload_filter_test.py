"""An upload filter gives the same model on every runtime, and saves its bytes."""

import dataclasses
import itertools
import json
import random

from flax import nnx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import algorithm
from diloco_jax.algorithm import uploads
from diloco_jax.chaos import plan
from diloco_jax.chaos.plan import Fault
from diloco_jax.errors import UserError
from diloco_jax.run_dir import RunDir
from diloco_jax.syncer.store import Store
from diloco_jax.transport.base import Payload
from tests.comparisons import regression

ISLANDS, PERIOD, STEPS, RATE = 3, 2, 8, 0.25
SHAPES = {'experts': (6, 256), 'own': (4, 4), 'shared': (8,), 'unused': ()}
_RNG = np.random.default_rng(0)
START = {k: np.float32(_RNG.normal(size=x)) for k, x in SHAPES.items()}
TARGETS = {
  k: np.float32(_RNG.normal(size=(ISLANDS, *x))) for k, x in SHAPES.items()
}
RUNTIMES = ('transformation', 'virtual', 'one_program', 'threads')


def overlapping(path, island, islands):
  """Expert 5 and the scalar have no sender, and others have one, two or three."""
  return {
    'experts': slice(island, island + 3),
    'own': island != islands - 1,
    'shared': True,
    'unused': False,
  }[path]


def loss(params, batch):
  return sum(0.5 * jnp.sum((x - batch[k][0]) ** 2) for k, x in params.items())


class Task:
  """Each island is drawn to its own target, in all parameters."""

  def __init__(self, config=None):
    pass

  def init(self, key):
    return START, {}

  def loss(self, params, state, batch, key, train):
    return loss(params, batch), (state, {})

  def batches(self, split, lease):
    lane = lease.lane % ISLANDS if split == 'train' else 0
    batch = {k: x[lane : lane + 1] for k, x in TARGETS.items()}
    return itertools.repeat(batch) if split == 'train' else [batch]


def config_of(faults=(), folder=None, **settings):
  plain = {
    'islands': ISLANDS,
    'steps': STEPS,
    'data.batch': 1,
    'preset': 'diloco',
  }
  plain |= {'sync.period': PERIOD, 'sync.fragments': 1, 'sync.merge': 'mean'}
  return regression.config_of(plain | settings, faults, folder)


def outer():
  return optax.chain(optax.add_decayed_weights(0.1), optax.sgd(0.7, 0.5))


def train(runtime, workdir=None, rule=None, upload='f32', **settings):
  if runtime != 'transformation':
    config = config_of(**settings)
    config.inner = diloco_jax.config.default_config().inner
    codec = {} if isinstance(upload, str) else {'upload': upload}
    config.sync.upload = 'f32' if codec else upload
    return diloco_jax.run(
      Task(), config, runtime, workdir, inner_optimizer=optax.sgd(RATE),
      outer_optimizer=outer(), upload_filter=overlapping, island_rule=rule, **codec,
    ).params  # fmt: skip
  options = {k.removeprefix('sync.'): x for k, x in settings.items()}
  tx = algorithm.diloco(
    optax.sgd(RATE), outer(), PERIOD, upload_filter=overlapping, island_rule=rule,
    upload=upload, **options,
  )  # fmt: skip
  params = jax.tree.map(lambda x: jnp.stack([x] * ISLANDS), START)
  state, update = tx.init(params), jax.jit(tx.update)
  for _ in range(STEPS):
    updates, state = update(optax.tree.sub(params, TARGETS), state, params)
    params = optax.apply_updates(params, updates)
  return state.global_params


def _merged(deltas, merge):
  if merge == 'mean':
    return np.mean(deltas, 0)
  norms = [np.linalg.norm(x) for x in deltas]
  direction = sum(x / n for x, n in zip(deltas, norms, strict=True))
  return np.mean(norms) * direction / np.linalg.norm(direction)


def in_numpy(merge):
  theta = {k: np.array(x, float) for k, x in START.items()}
  for name, value in theta.items():
    for region in range(6) if name == 'experts' else [...]:
      senders = []
      for island in range(ISLANDS):
        chosen = overlapping(name, island, ISLANDS)
        if region in range(6)[chosen] if name == 'experts' else chosen:
          senders.append(TARGETS[name][island][region])
      momentum = 0
      for _ in range(STEPS // PERIOD if senders else 0):
        reach = 1 - (1 - RATE) ** PERIOD
        delta = _merged([reach * (value[region] - x) for x in senders], merge)
        momentum = 0.5 * momentum + delta + 0.1 * value[region]
        value[region] -= 0.7 * momentum
  return theta


def assert_close(found, expected):
  for name, x in expected.items():
    np.testing.assert_allclose(found[name], x, atol=1e-5, err_msg=name)


@pytest.mark.integration
@pytest.mark.parametrize('runtime', RUNTIMES)
@pytest.mark.parametrize(
  ('merge', 'adopt'), [('mean', 'rebase'), ('rda', 'overwrite')]
)
def test_each_value_is_merged_over_its_senders(runtime, merge, adopt):
  found = train(runtime, **{'sync.merge': merge, 'sync.adopt': adopt})
  assert_close(found, in_numpy(merge))
  np.testing.assert_array_equal(found['experts'][5], START['experts'][5])
  assert found['unused'] == START['unused']


class Counting:
  """A codec with a state, whose decoder must undo what its island has done."""

  def init(self, shape, *, island):
    return jnp.full(shape, island, jnp.float32)

  def encode(self, x, state, key, *, island, islands):
    return (x * (1 + island) * islands + state, state), state + 1

  def decode(self, arrays, shape, *, island, islands):
    return (arrays[0] - arrays[1]) / (1 + island) / islands


@pytest.mark.integration
@pytest.mark.parametrize('runtime', RUNTIMES)
def test_a_rule_and_a_codec_with_states_see_only_the_upload(runtime):
  feedback = algorithm.island_rules.error_feedback()

  def receive(local, merge, residual):
    local, residual = feedback.receive(local, merge, residual)
    # Anything that had entered the residual would now reach the model.
    leak = jnp.abs(residual['unused']) + jnp.abs(residual['experts'][5]).sum()
    return local | {'shared': local['shared'] + leak}, residual

  rule = feedback._replace(receive=receive)
  assert_close(train(runtime, rule=rule, upload=Counting()), in_numpy('mean'))


@pytest.mark.integration
@pytest.mark.parametrize('runtime', ['virtual', 'threads'])
def test_the_rest_costs_no_bytes(runtime, tmp_path):
  train(runtime, tmp_path, upload='bf16')
  summary = json.loads(RunDir(tmp_path).summary.read_text())
  values = 3 * 3 * 256 + 2 * 16 + 3 * 8
  headers = summary['bulk_up'] - STEPS // PERIOD * values * 2
  assert 0 <= headers <= 32 * ISLANDS * STEPS // PERIOD


@pytest.mark.integration
@pytest.mark.parametrize('upload', ['int4', 'f32'])
def test_it_survives_faults_and_a_later_index(upload, tmp_path):
  faults = (
    Fault(9.0, plan.JOIN_LATE, 4),
    Fault(15.0, plan.CRASH_ISLAND, 2, 4.0),
    Fault(33.0, plan.CRASH_SYNCER, plan.SYNCER, 2.0),
  )
  settings = {'preset': 'decoupled_diloco', 'steps': 64, 'sync.period': 8}
  settings |= {
    'sync.fragments': 4,
    'sync.islands_max': 5,
    'sync.upload': upload,
  }
  settings |= {'launch.unequal': '1.launch.speed=0.5'}
  config = config_of(faults, tmp_path, **settings)
  config.inner.lr = 0.2
  found = diloco_jax.run(
    Task(), config, 'virtual', tmp_path / 'run', upload_filter=overlapping
  ).params
  np.testing.assert_array_equal(found['experts'][5], START['experts'][5])
  for row, island in (0, 0), (4, 2):  # These have a single sender.
    before, after = (
      np.linalg.norm(x['experts'][row] - TARGETS['experts'][island, row])
      for x in (START, found)
    )
    assert after < 0.2 * before
  assert '"refused"' not in RunDir(tmp_path / 'run').syncer_tape.read_text()


def store_of(declared=overlapping):
  partition = algorithm.partition(START, 1)
  chosen = uploads.Uploads(declared, partition, ISLANDS)
  store = Store(
    partition, optax.adam(0.1), rule='mean', islands=ISLANDS, upload='f32',
    download='f32', uploads=chosen,
  )  # fmt: skip
  store.seed([START])
  return store, chosen


def payload_of(chosen, island, delta):
  own = chosen.selection(0, island)
  encoded = algorithm.encode(own.packed(delta), 'f32')
  return Payload(own.kind, algorithm.to_buffers(encoded))


def test_the_guards_see_only_what_all_islands_upload():
  store, chosen = store_of()
  ones = optax.tree.ones_like(START)
  for island in range(ISLANDS):
    delta, norm = store.inspect(0, payload_of(chosen, island, ones))
    assert store.guarded_norm(0, delta, norm) == pytest.approx((8 + 256) ** 0.5)


def test_an_absent_owner_leaves_its_value_and_its_outer_state():
  store, chosen = store_of()
  ones = optax.tree.ones_like(START)
  seen = []
  for islands in (0, 1, 2), (1, 2):
    deltas = [store.inspect(0, payload_of(chosen, k, ones))[0] for k in islands]
    origins = [diloco_jax.protocol.actions.Origin(k, 0, 1, 1) for k in islands]
    store.merge(0, deltas, [1.0] * len(islands), origins=origins)
    (piece,) = store.copies()
    seen.append(
      np.stack([piece.theta['experts'], piece.outer[0].mu['experts']])
    )
  has_changed = (seen[0] != seen[1]).any(2)
  np.testing.assert_array_equal(has_changed, [[0, 1, 1, 1, 1, 0]] * 2)


def test_no_merge_compiles_after_the_warm_up(caplog):
  store, chosen = store_of()
  store.warm_up(ISLANDS)
  ones = optax.tree.ones_like(START)
  for islands in (0, 1, 2), (1,):
    deltas = [store.inspect(0, payload_of(chosen, k, ones))[0] for k in islands]
    origins = [diloco_jax.protocol.actions.Origin(k, 0, 1, 1) for k in islands]
    with jax.log_compiles():
      store.merge(0, deltas, [1.0] * len(islands), origins=origins)
  assert not [x for x in caplog.messages if x.startswith('Compiling')]


def test_the_payload_of_another_filter_is_rejected():
  store, _ = store_of()
  _, other = store_of(lambda path, k, m: overlapping(path, (k + 1) % m, m))
  with pytest.raises(ValueError, match='codec'):
    store.inspect(0, payload_of(other, 0, START))


@pytest.mark.parametrize('seed', range(8))
def test_any_slices_reach_the_fragments_that_share_their_tensor(seed):
  rng = random.Random(seed)
  params = {'layers': {'w': np.float32(_RNG.normal(size=(12, 32, 32)))}}
  partition = algorithm.partition(params, rng.choice([2, 3, 8]), split=True)
  bounds = [None, 1, 5, -2]
  slices = [
    slice(rng.choice(bounds), rng.choice(bounds), rng.choice([1, 2, 3, -1]))
    for _ in range(ISLANDS)
  ]
  chosen = uploads.Uploads(lambda _, k, __: slices[k], partition, ISLANDS)
  assert partition.slices
  for island, rows in enumerate(slices):
    own = [chosen.selection(p, island) for p in range(len(partition.sizes))]
    sent = [
      x.unpacked(x.packed(partition.take(params, p))) for p, x in enumerate(own)
    ]
    expected = np.zeros_like(params['layers']['w'])
    expected[rows] = params['layers']['w'][rows]
    np.testing.assert_array_equal(partition.join(sent)['layers/w'], expected)


@pytest.mark.integration
@pytest.mark.parametrize(
  ('declared', 'cause'),
  [
    (lambda path, island, islands: None, 'None for experts'),
    (lambda path, island, islands: slice(1), r'unused of shape \(\)'),
    (lambda path, island, islands: island < 2, 'nothing for island 2'),
    (lambda path: True, r'\(path, island, islands\)'),
  ],
)
def test_a_bad_filter_is_refused(declared, cause):
  with pytest.raises(UserError, match=cause):
    diloco_jax.run(Task(), config_of(), 'virtual', upload_filter=declared)


@pytest.mark.integration
def test_a_stored_result_is_not_returned_for_an_edited_filter(tmp_path):
  edit = []

  def declared(path, island, islands):
    return path not in edit

  diloco_jax.run(
    Task(), config_of(), 'threads', tmp_path, upload_filter=declared
  )
  edit.append('own')
  with pytest.raises(UserError, match=r'sync\.upload_filter'):
    diloco_jax.run(
      Task(), config_of(), 'threads', tmp_path, upload_filter=declared
    )


def test_a_shard_names_its_messages_as_the_islands_do():
  whole = algorithm.partition(START, 2, split=False)
  every = uploads.Uploads(overlapping, whole, ISLANDS)
  for shard in range(2):
    part = dataclasses.replace(whole, names=whole.names[shard::2])
    own = uploads.Uploads(overlapping, part, ISLANDS)
    assert own.selection(0, 1) == every.selection(shard, 1)


def test_the_paths_of_an_nnx_state_are_those_of_its_variables():
  state = nnx.State({k: nnx.Param(x) for k, x in START.items()})
  made = uploads.Uploads(overlapping, algorithm.partition(state, 1), ISLANDS)
  assert len(made.masks[0]) == 3
