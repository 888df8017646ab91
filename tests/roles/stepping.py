"""Islands in threads whose steps a test makes one by one."""

import pathlib
import threading

from absl.testing import absltest
import jax

from diloco_jax import config as config_lib
from diloco_jax.data.samples import Lease
from diloco_jax.host.clock import RealClock
from diloco_jax.island.inner_state import InnerState
from diloco_jax.protocol import messages as m
from diloco_jax.roles import client
from diloco_jax.roles.syncer import Syncer
from diloco_jax.runs import assembly
from diloco_jax.runs.directory import checkpoints
from diloco_jax.runs.directory import discovery
from diloco_jax.telemetry.event_log import tape as tape_lib
from diloco_jax.transport import inprocess
from tests import run_folder

DEADLINE_S = 120.0


class Meddling:
  """An endpoint that may change contributions on their way."""

  def __init__(self, inner):
    self.change = None  # message, payload -> message, payload
    self._inner = inner

  def send(self, peer, message, payload=None, priority=0):
    if self.change is not None and isinstance(message, m.Contribution):
      message, payload = self.change(message, payload)
    return self._inner.send(peer, message, payload, priority)

  def __getattr__(self, name):
    return getattr(self._inner, name)


class Process:
  """One process of an island, stepped by the test."""

  def __init__(self, world, index, *, from_checkpoint=True):
    self.endpoint = Meddling(world.hub.connect(world.hub.token))
    self.trainer = assembly.make_trainer(world.run_config, world.task)
    params = self.trainer.init()
    planned = world.planned
    keeper = checkpoints.open_keeper(planned, world.folder, index, 'run')
    self.restored = None
    if from_checkpoint:
      self.restored = keeper.restore(params, self.trainer.extra)
    extra = (self.restored or self.trainer).extra
    self.reason_to_leave = ''
    self.island = client.new_island(
      planned,
      self.endpoint,
      params,
      put=self.trainer.put,
      shardings=self.trainer.param_shardings,
      index=index,
      clock=world.clock,
      setup=client.Setup(
        samples_per_step=world.run_config.data.batch,
        inner=InnerState(extra, keeper),
        restored=self.restored,
        should_leave=lambda: self.reason_to_leave,
      ),
    )
    self.island.warm_up(params)
    self.batches = None
    self.task = world.task
    self.steps = self.restored.machine.step if self.restored else 0
    self.extras = {}  # step -> inner state at that boundary

  def join(self):
    client.join(self.island, DEADLINE_S)
    if self.island.entry in (m.OWN_CHECKPOINT, m.PEER_STATE):
      self.taken = jax.device_get(self.island.extra)
      self.trainer.extra = self.island.extra
    self.trainer.state = self.trainer.state._replace(
      step=self.island.start.global_step
    )
    samples = self.island.start.samples
    lease = Lease(samples.lane, samples.lanes, samples.begin, samples.end)
    self.batches = iter(self.task.batches('train', lease))
    self.params = self.island.params

  def step(self):
    batch = next(self.batches)
    params, loss = self.trainer.step(self.params, batch)
    extra = self.trainer.extra
    self.params = self.island.step(
      params, tokens=self.task.batch_tokens(batch), loss=loss, extra=extra
    )
    # What a donation at this boundary would hold.
    self.steps += 1
    self.extras[self.steps] = jax.device_get(extra)

  @property
  def held(self):
    return self.island._loop.state.held

  @property
  def anchors(self):
    return self.island._fragments.anchors


class SteppedRun(absltest.TestCase):
  """A syncer in a thread and two islands."""

  def start(self, **limits):
    config = config_lib.default_config()
    config.islands = 2
    config.steps = 100_000
    config.model.width, config.model.depth, config.model.heads = 16, 1, 2
    config.data.sequence, config.data.batch = 16, 2
    config.sync.fragments, config.sync.period = 2, 4
    config.sync.overlap = 1
    config.metrics.tensorboard = False
    config.checkpoint.every_s = 1e6  # only on leaving
    for name, value in limits.items():
      config.sync.limits[name] = value
    run = config_lib.resolve(config)
    self.folder = pathlib.Path(self.create_tempdir().full_path)
    self.task = assembly.make_task(run)
    shapes = assembly.param_shapes(self.task, run.seed)
    self.planned = assembly.layout(run, shapes)
    self.run_config = self.planned.run
    run_folder.make(self.run_config, self.folder)
    self.clock = RealClock(discovery.started_wall_s(self.folder))
    self.hub = inprocess.Hub(token='token')
    self.syncer = Syncer(
      self.planned, self.task, workdir=self.folder,
      endpoint=self.hub.server(), clock=self.clock,
    )  # fmt: skip
    thread = threading.Thread(target=self.syncer.run)
    thread.start()
    self.addCleanup(thread.join)
    self.addCleanup(self.syncer.stop, 'interrupted')
    both = [Process(self, 0), Process(self, 1)]
    joining = [threading.Thread(target=x.join) for x in both]
    for x in joining:
      x.start()
    for x in joining:
      x.join()
    return both

  def tape(self, kind):
    path = self.folder / 'tape' / 'syncer.jsonl'
    return [x for x in tape_lib.read_tape(path) if x['kind'] == kind]

  def included(self, index):
    """Merges that hold work of an island, oldest first."""
    return [
      x for x in self.tape('merge') if any(y[0] == index for y in x['inputs'])
    ]

  def train_until(self, condition, *processes):
    pause = threading.Event()
    for _ in range(20_000):
      for process in processes:
        process.step()
      if condition():
        return
      pause.wait(0.002)  # the toy's steps leave rounds no time
    self.fail('never came')
