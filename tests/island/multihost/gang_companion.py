"""One process of an island: `gang_companion.py OUT [RANK COORDINATOR]`.

Trains six steps with an exchange in between, and writes to OUT what came of it.
With a rank it is one of two processes. Four devices make a mesh of fsdp and
tensor axes. `gang_test.py` starts it and compares.
"""

import pathlib
import sys
import tempfile
from unittest import mock

import jax
import numpy as np

from diloco_jax import algorithm as A
from diloco_jax.data.samples import DataOptions
from diloco_jax.host import placing
from diloco_jax.island.checkpoints import Keeper
from diloco_jax.island.follower import Follower
from diloco_jax.island.inner_state import InnerState
from diloco_jax.island.multihost import checkpoints as sharded_checkpoints
from diloco_jax.island.multihost import group
from diloco_jax.models.transformer import ModelOptions
from diloco_jax.protocol import messages as m
from diloco_jax.protocol.island.state import Checkpoint
from diloco_jax.protocol.settings import OVERWRITE
from diloco_jax.protocol.settings import REBASE
from diloco_jax.roles import multihost
from diloco_jax.roles import process
from diloco_jax.storage import named
from diloco_jax.storage.checkpoints import Checkpoints
from diloco_jax.tasks.language_model import LanguageModelTask
from diloco_jax.training.inner_optimizer import InnerOptions
from diloco_jax.training.sharding import MeshOptions
from diloco_jax.training.trainer import Trainer
from diloco_jax.transport import base as transport
from tests.island.exchanges import Fragments
from tests.island.exchanges import boundary

IS_GANG = len(sys.argv) > 2
STEPS = 6
BATCH = 8
ALPHA = 0.5
START = m.Start(
  island=0, incarnation=1, global_step=0, rewarm_steps=0,
  next_slot=0, stop_step=-1, samples=m.SampleRange(0, 1, 0, -1),
)  # fmt: skip
TURNS = {2: m.SampleRange(0, 1, 80, 96)}  # after which step


def batches():
  rng = np.random.default_rng(0)
  tokens = rng.integers(0, 32, (STEPS, BATCH, 13)).astype(np.int32)
  return [{'tokens': t} for t in tokens]


def make_trainer():
  task = LanguageModelTask(
    ModelOptions(vocab=32, width=16, depth=1, heads=4, mlp_ratio=2.0),
    DataOptions(),
    seed=0,
  )
  inner = InnerOptions(lr=3e-2, warmup_steps=2, total_steps=STEPS)
  mesh = MeshOptions(fsdp=2, tensor=2) if jax.device_count() == 4 else None
  return Trainer(task, inner, mesh or MeshOptions(), seed=0, batch_size=BATCH)


def follow(link):
  trainer = make_trainer()
  params = trainer.init()
  partition = A.partition(trainer.param_shapes, 2)
  follower = Follower(
    link,
    boundary(partition, alpha=ALPHA, shardings=trainer.param_shardings),
    params=params,
    extra=trainer.extra,
    put=trainer.put,
    on_lost=multihost.on_lost,
  )
  follower.join()
  trainer.extra = follower.given
  params = follower.params
  for step, batch in enumerate(batches(), 1):
    params, loss = trainer.step(params, batch)
    params = follower.step(params, tokens=0, loss=loss, extra=trainer.extra)
    assert follower.turns_to == TURNS.get(step)
  assert follower.stop_reason == 'finished'


class Exchange:
  """What an island's machine would ask for, at chosen steps."""

  def __init__(self, trainer, peers, folder):
    self.trainer = trainer
    self.partition = A.partition(trainer.param_shapes, 2)
    self.fragments = Fragments(
      self.partition, alpha=ALPHA, upload='f32', download='f32',
      shardings=trainer.param_shardings, peers=peers,
      offload=peers.is_alone and jax.device_count() > 1,
    )  # fmt: skip
    checkpoints = Checkpoints(folder, owner={}, keep=1, on_skip=print)
    self.keeper = Keeper(checkpoints, peers)
    self.inner = InnerState(trainer.extra, self.keeper, peers)
    self.found = {}

  def stage(self, fragment, version, mode, capture=None):
    """A received value, made of the fragment's shapes alone."""
    rng = np.random.default_rng([fragment, version.merges])
    theta = {
      name: np.float32(0.3 * rng.normal(size=x.shape))
      for name, x in self.partition.specs(fragment).items()
    }
    payload = transport.Payload('f32', A.to_buffers(A.encode(theta, 'f32')))
    assert self.fragments.stage(
      fragment, version, A.tree_digest(theta), mode, capture, payload
    )

  def after(self, step, params):
    """The boundary after a step."""
    fragments = self.fragments
    first, second, capture = m.Version(1, 0), m.Version(1, 1), m.CaptureId(1, 1)
    if step == 1:
      for p in range(2):
        self.stage(p, first, OVERWRITE)
        params = fragments.adopt(params, p, first)
    elif step == 2:
      fragments.capture(params, 1, capture)
    elif step == 3:  # the next step has donated what was captured
      payload, healthy = fragments.delta(capture)
      assert healthy
      for k, buffer in enumerate(payload.buffers):
        self.found[f'delta/{k}'] = buffer.view(np.float32)
      self.stage(1, second, REBASE, capture)
      params = fragments.adopt(params, 1, second)
    elif step == 4:
      params = fragments.adopt(params, 0, None)  # the anchor again
      self.inner.value = self.trainer.extra
      machine = Checkpoint(4, 0, 4, (), (), (), (), island=0, incarnation=1)
      self.inner.save(machine, params, fragments.anchors, lambda ok: None)
      donated = self.inner.copied()
      self.found |= {f'donated/{k}': x for k, x in donated().items()}
    return params


def check_checkpoints(trainer, params, peers, folder):
  """Each process writes and reads its own shards, if all see the folder."""
  everything = {'params': params, 'inner': trainer.extra}
  number = peers.order(group.COPY, params=True)
  wanted = peers.take(number, named.named(everything))
  machine = Checkpoint(0, 0, 0, (), (), (), (), island=0, incarnation=1)

  def assert_holds(restored):
    state = {'params': restored.params, 'inner': restored.extra}
    number = peers.order(group.COPY, params=True)
    for name, x in peers.take(number, named.named(state)).items():
      np.testing.assert_array_equal(x, wanted[name], name)

  def saved(name, count):
    skipped, told = [], []
    checkpoints = Checkpoints(
      folder / name, owner={}, keep=2, on_skip=lambda n, _: skipped.append(n)
    )
    keeper = Keeper(checkpoints, peers)
    for _ in range(count):
      keeper.save(machine, params, trainer.extra, [], told.append)
    keeper.close()
    assert told == [True] * count, told
    return keeper, checkpoints, skipped

  with mock.patch.object(type(peers), 'fetch', side_effect=AssertionError):
    keeper, checkpoints, skipped = saved('sharded', 2)
  # A chunk that only the last device, and so only the last process, reads.
  last = jax.devices()[-1]
  name, x = max(
    named.named(params).items(),
    key=lambda item: item[1].size / item[1].addressable_data(0).size,
  )
  stored = checkpoints.manifests()[-1].open('params')[name]
  region = x.sharding.devices_indices_map(x.shape)[last]
  stored.store[region].write(np.float32(7)).result()
  restored = keeper.restore(params, trainer.extra, on_devices=True)
  assert (restored.number, skipped, restored.on_devices) == (1, [2], True)
  assert named.leaves_by_name(restored.params)[name].sharding == x.sharding
  assert_holds(restored)

  with mock.patch.object(sharded_checkpoints, 'is_shared', return_value=False):
    keeper, _, _ = saved('gathered', 1)
  restored = keeper.restore(params, trainer.extra, on_devices=True)
  assert not restored.on_devices
  assert_holds(restored)


def lead(peers, out):
  trainer = make_trainer()
  params = trainer.init()
  with tempfile.TemporaryDirectory() as folder:
    exchange = Exchange(trainer, peers, pathlib.Path(folder))
    exchange.fragments.warm_up(params)
    exchange.inner.warm_up(params, trainer.extra)
    check_checkpoints(trainer, params, peers, pathlib.Path(folder))
    # As an island that comes back with a state of the host.
    put = group.putter(peers, trainer.put, trainer.param_shardings)
    params = put(drawn(params, -0.3, 0.3))
    inner = {
      **trainer.extra,
      'optimizer': drawn(trainer.extra['optimizer'], 0, 0.01),
    }
    group.begin(peers, START, inner, trainer.extra)
    trainer.extra = inner
    losses = []
    for step, batch in enumerate(batches(), 1):
      params, loss = trainer.step(params, batch)
      losses.append(float(loss))
      params = exchange.after(step, params)
      if step < STEPS:
        peers.order(group.GO_ON, samples=TURNS.get(step))
    peers.order(group.STOP, reason='finished')
    exchange.keeper.close()
    restored = Keeper(
      Checkpoints(pathlib.Path(folder), owner={}, keep=1, on_skip=print)
    ).restore(params, inner)
  saved = {'params': restored.params, 'extra': restored.extra}
  np.savez(out, losses=losses, **exchange.found, **named.named(saved))


def drawn(tree, low, high):
  """Other values, the same for everybody."""
  rng = np.random.default_rng(1)
  return jax.tree.map(
    lambda x: rng.uniform(low, high, x.shape).astype(x.dtype), tree
  )


def check_host_device():
  """Beside an accelerator, each process computes on its own host's CPU."""
  with mock.patch.object(jax, 'default_backend', return_value='tpu'):
    on_host = placing.on_host()
  with on_host:
    assert jax.config.jax_default_device in jax.local_devices()
    assert int(jax.numpy.arange(4).sum()) == 6


def main():
  if not IS_GANG:
    lead(group.ALONE, sys.argv[1])
    return
  seat = multihost.Seat(int(sys.argv[2]), 2, sys.argv[3])
  peers = multihost.gather(seat, 'token')
  assert len(jax.devices()) == 4
  check_host_device()
  if isinstance(peers, group.Link):
    follow(peers)
  else:
    lead(peers, sys.argv[1])


if __name__ == '__main__':
  with process.ending_at_once():
    main()
