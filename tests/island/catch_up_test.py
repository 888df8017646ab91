"""Missed differences give the syncer's bits, and have the simulated sizes."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from diloco_jax import config as config_lib
from diloco_jax.island import inner_state
from diloco_jax.island.download_progress import DownloadProgress
from diloco_jax.island.exchange import moving
from diloco_jax.island.exchange.initial_parameters import InitialParameters
from diloco_jax.island.own_loop.arguments import Arguments
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island.state import Held
from diloco_jax.protocol.settings import OVERWRITE
from diloco_jax.protocol.settings import REBASE
from diloco_jax.runs import assembly
from diloco_jax.runtimes.virtual import conditions as virtual_conditions
from diloco_jax.runtimes.virtual.engine.world import World
from diloco_jax.telemetry import logs
from tests.island.exchanges import Fragments


def values(seed):
  rng = np.random.default_rng(seed)
  return {
    'w': rng.standard_normal((128, 64), 'f'),
    'b': rng.standard_normal(30, 'f'),
  }


class Syncer:
  def __init__(self, codec):
    config = config_lib.default_config()
    config.islands = config.sync.fragments = 1
    config.sync.download = codec
    self.planned = assembly.layout(config_lib.resolve(config), values(0))
    self.store = assembly.make_store(self.planned)
    self.store.seed([values(0)])
    self.version = m.Version(1, 0)
    self.newest = self.store.broadcast(0)

  def merge(self, times):
    for _ in range(times):
      self.store.merge(0, [values(self.version.merges + 1)], [1.0], 0.01)
      self.newest = self.store.broadcast(0, self.version)
      self.version = m.Version(1, self.version.merges + 1)

  def message(self, base):
    return m.Broadcast(0, 1, 1, 0, self.version, None, -1, '', None, 0, base)

  def stage(self, fragments, base, mode=OVERWRITE):
    payload = self.newest.payload(self.message(base))
    return fragments.stage(
      0, self.version, self.newest.digest, mode, None, payload
    )

  def island(self, make=lambda: values(0)):
    fragments = assembly.make_fragments(self.planned)
    fragments.initial = InitialParameters(self.planned.partition, make)
    return fragments


@pytest.mark.integration
@pytest.mark.parametrize(
  'codec', ['f32', 'bf16', 'int8', 'int4', 'fp4_e3m0', 'int2', 'topk']
)
def test_any_number_of_missed_versions(codec):
  syncer = Syncer(codec)
  calm = virtual_conditions.scenario_of(syncer.planned)
  network = World(virtual_conditions.applied(calm, syncer.planned)).network
  island = syncer.island()
  for missed in (0, 1, 2, 3, 4, 7, 8, 16, 0):
    base = syncer.version
    syncer.merge(missed)
    assert syncer.stage(island, base)
    island.adopt(None, 0, syncer.version)
    whole = syncer.newest.whole.nbytes
    step = syncer.newest.step or syncer.newest.whole
    sent = syncer.newest.payload(syncer.message(base)).nbytes
    assert sent == min(missed * step.nbytes, whole)
    assert 4 * network._size(syncer.message(base)) == pytest.approx(sent)
    assert sum(x.nbytes for x in syncer.newest.history) < whole


@pytest.mark.integration
def test_devices_that_decode_continue_after_several_differences(monkeypatch):
  monkeypatch.setattr(moving, 'is_one_cpu', lambda _: False)
  syncer = Syncer('int4')
  partition = syncer.planned.partition
  sharding = jax.NamedSharding(
    jax.sharding.Mesh(jax.devices()[:1], 'x'), jax.P()
  )
  island = Fragments(partition, upload='int4', download='int4')
  island.initial = InitialParameters(partition, lambda: values(0))
  params = jax.device_put(values(9), sharding)
  for missed, mode in ((1, OVERWRITE), (3, REBASE), (0, REBASE), (1, REBASE)):
    base = syncer.version
    syncer.merge(missed)
    assert syncer.stage(island, base, mode)
    params = island.adopt(params, 0, syncer.version)
    np.testing.assert_allclose(params['w'], island.anchors[0]['w'], atol=1e-6)


def test_other_or_missing_initial_parameters_are_rejected():
  def fail():
    raise FileNotFoundError

  syncer = Syncer('f32')
  for make in (lambda: values(1), fail):
    island = syncer.island(make)
    assert not syncer.stage(island, syncer.version)
    assert syncer.stage(island, None)


@pytest.mark.integration
@pytest.mark.parametrize(
  'make', [optax.adamw, optax.contrib.muon, optax.yogi, optax.lion]
)
def test_a_loop_keeps_its_own_moments_and_gets_the_rest(make):
  params = jax.tree.map(jnp.asarray, values(0))
  tx = make(optax.linear_schedule(1.0, 0.0, 100))
  own = {'opt': tx.init(params), 'average': params, 'seen': jnp.int32(0)}
  of_peer = jax.tree.map(lambda x: x + 50, own)
  receiver = inner_state.InnerState(own, None)
  whole = inner_state.InnerState(of_peer, None).copied()()
  digest, payload = inner_state.to_payload(receiver.essential(whole))
  assert receiver.size(can_restart=False) == (
    inner_state.to_payload(whole)[1].nbytes / 4,
    payload.nbytes / 4,
  )
  assert payload.nbytes < 1.1 * params['w'].nbytes
  assert receiver.take(digest, payload)
  arguments = Arguments(params, own, None, False, False)
  extra = arguments.first_extra(
    own, receiver.value, 50, params, receiver.lacks_moments
  )
  assert extra['seen'] == 50
  np.testing.assert_array_equal(extra['average']['w'], of_peer['average']['w'])
  # It is a fresh optimizer's first step, halfway through the schedule.
  first, _ = tx.update(params, own['opt'], params)
  update, _ = tx.update(params, extra['opt'], params)
  for name, x in update.items():
    np.testing.assert_allclose(x, first[name] / 2, rtol=1e-6)


def test_unknown_statistics_are_not_taken_for_moments():
  assert not inner_state.moments(
    ['norm/count', 'norm/mu', 'norm/var', 'rms/nu/w']
  )


def test_a_download_shows_its_remaining_time():
  progress = DownloadProgress([10**8] * 4)
  there = Held(anchor=m.Version(1, 3))
  assert progress.describe([Held()] * 4, 0, 5.0) == 'the model to arrive'
  text = progress.describe([there, *[Held()] * 3], 15 * 10**7, 20.0)
  assert text.endswith(
    '1 of 4 fragments, 150 MB at 80.0 Mbit/s, about 25s left'
  )
  assert not progress.describe([there] * 4, 4 * 10**8, 45.0)


@pytest.mark.parametrize('cause', ['downlink', 'left_out'])
@pytest.mark.parametrize('codec', ['f32', 'int4', 'topk'])
def test_advice_names_only_a_codec_that_would_help(cause, codec):
  config = config_lib.default_config()
  config.sync.download = codec
  settings = assembly.layout(config_lib.resolve(config), values(0)).settings
  line = {'island': 1, 'cause': cause, 'compressible': settings.compressible}
  assert ('sync.download=int4' in logs.warning_of(line)) == (codec == 'f32')
