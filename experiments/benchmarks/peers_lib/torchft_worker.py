"""One replica of torchft's Streaming DiLoCo, on Gloo."""

import datetime

import torch
from torch import distributed
import torchft
from torchft import local_sgd

from experiments.benchmarks.peers_lib import spec as spec_lib
from experiments.benchmarks.peers_lib import torch_model
from experiments.benchmarks.peers_lib import workload


def _manager(
  worker: workload.Worker,
  store: distributed.TCPStore,
  parts: dict[str, torch.nn.Module | torch.optim.Optimizer],
) -> torchft.Manager:
  """Returns a manager that heals `parts` from the other replica."""

  def durations(*names: str) -> dict[str, datetime.timedelta]:
    given = worker.spec.timeouts
    return {
      x: datetime.timedelta(seconds=given[x]) for x in names if x in given
    }

  def load_state_dict(state: dict[str, dict[str, object]]) -> None:
    for name, part in parts.items():
      part.load_state_dict(state[name])

  return torchft.Manager(
    pg=torchft.ProcessGroupGloo(**durations('timeout')),
    load_state_dict=load_state_dict,
    state_dict=lambda: {name: x.state_dict() for name, x in parts.items()},
    min_replica_size=1,
    use_async_quorum=False,  # DiLoCo requires this.
    rank=0,
    world_size=1,
    store_addr=worker.spec.host(worker.index),
    store_port=store.port,
    lighthouse_addr=f'http://{worker.spec.host()}:{spec_lib.PORT}',
    replica_id=f'replica_{worker.index}',
    hostname=worker.spec.host(worker.index),
    **durations('timeout', 'heartbeat_interval'),
  )


def main(spec: spec_lib.Spec, index: int) -> None:
  worker = workload.Worker(spec, index)
  model = torch_model.Model(spec.shape.width)
  inner = torch_model.inner_optimizer(model)
  bare_step = torch_model.make_step(worker, model, inner)
  worker.measure_bare_loop(bare_step)
  worker.log('built')
  # torchrun would provide this store, and add its own start-up to a rejoin.
  store = distributed.TCPStore(
    spec.host(index), 0, is_master=True, wait_for_workers=False
  )
  manager = _manager(worker, store, {'model': model, 'inner': inner})
  outer = [
    torch.optim.SGD(
      layer.parameters(),
      lr=spec_lib.OUTER_LR,
      momentum=spec_lib.OUTER_MOMENTUM,
      nesterov=True,
      fused=True,
    )
    for layer in model.layers
  ]
  steps = 0

  def step(wait_s: float) -> None:
    nonlocal steps
    before = manager.current_step()
    bare_step(wait_s)  # DiLoCo runs in the hooks of the inner optimizer.
    steps += 1
    if steps % spec_lib.CYCLE == 0:
      committed = manager.current_step() > before
      worker.log('sync', workers=manager.num_participants() if committed else 0)

  with local_sgd.DiLoCo(
    manager,
    list(model.layers),
    inner,
    outer,
    sync_every=spec_lib.PERIOD,
    fragment_sync_delay=spec_lib.OVERLAP,
  ):
    worker.train(step)
