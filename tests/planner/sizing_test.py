"""The shipped configs fit the hosts that the launchers request."""

import pytest

from diloco_jax.config import builtin
from diloco_jax.errors import UserError
from diloco_jax.planner import footprint
from diloco_jax.planner import hardware
from diloco_jax.planner import sizing
from diloco_jax.training import topologies

# `fleet` is no run, and the shape of SmolLM2 has to be downloaded.
CONFIGS = sorted(builtin.FILES.keys() - {'fleet', 'connect', 'smollm2_135m'})
ON_SLICES = [x for x in CONFIGS if sizing.load(x, []).mesh.topology]


@pytest.mark.integration
@pytest.mark.parametrize(
  'name',
  [
    x
    if x in ON_SLICES
    else pytest.param(x, marks=[pytest.mark.slow, pytest.mark.untimed])
    for x in CONFIGS
  ],
)
def test_a_shipped_config_fits_its_hosts(name):
  config = sizing.load(name, [])
  topology = topologies.tpu(config.mesh.topology)
  if config.mesh.topology and not topology:  # A config for GPUs.
    topology = 'v5e:2x4'
  # The batches of the small configs need not divide among several chips.
  host = hardware.of_topology(topology or 'v5e:2x2')
  plan = sizing.plan_on(
    config, [], host if topology else host._replace(devices=1)
  )
  sizing.check_fit(plan, host)
  needs, peaks = sizing.needs(plan), footprint.peaks(plan)
  assert peaks.island / 2**30 < needs.island_gib < 0.9 * host.memory_gib
  machine_gib = hardware.MACHINES_GIB[hardware.machine_for(needs.head_gib)]
  assert (
    (peaks.syncer + peaks.evaluator) / 2**30 < needs.head_gib <= machine_gib
  )


def test_a_run_that_is_too_large_is_refused():
  host = hardware.find('v5litepod-8')._replace(memory_gib=1, device_bytes=1)
  plan = sizing.plan_on(sizing.load('quickstart', []), [], host)
  with pytest.raises(UserError, match=r'(?s)each host.*each chip'):
    sizing.check_fit(plan, host)


def test_settings_are_read_by_their_types():
  words = 'steps=7 model.remat=true model.scan=False inner.lr=1 data.path=12'
  config = sizing.load('tiny', [f'--config.{x}' for x in words.split()])
  found = config.model.remat, config.model.scan, config.inner.lr
  assert (config.steps, *found, config.data.path) == (7, True, False, 1.0, '12')
  with pytest.raises(sizing.UnknownSizeError, match=r'(?s)steps.*model\.remat'):
    sizing.load('tiny', ['--config.stepz=1', '--config.model.remat=maybe'])


def test_accelerator_types_agree_with_topologies():
  for name in topologies.NAMES:
    found, topology = hardware.of_topology(name), topologies.find(name)
    assert (found.devices, found.hosts) == (topology.chips, topology.hosts)
  assert hardware.of_topology('v5p:2x2x2').name == 'v5p-16'
  assert hardware.find('v5litepod-16').memory_gib == 192


@pytest.mark.parametrize(
  ('name', 'topology', 'chips'),
  [
    ('v6e-8', 'v6e:2x4', 8),
    ('v5e-1', 'v5e:1x1', 1),
    ('v5e:1x1', 'v5e:1x1', 1),
    ('v5litepod-8', 'v5e:2x4', 8),
    ('v5p-8', 'v5p:2x2x1', 4),
    ('v4-32', 'v4:2x2x4', 16),
  ],
)
def test_the_names_of_googles_console(name, topology, chips):
  assert name in topologies.Allowed() and topologies.tpu(name) == topology
  assert (
    topologies.find(name).chips == hardware.of_topology(name).devices == chips
  )
  assert f'{name}0' not in topologies.Allowed()
