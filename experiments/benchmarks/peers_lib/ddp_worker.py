"""One rank of PyTorch DDP on Gloo, which torchrun starts and restarts."""

import os

import torch
from torch import distributed
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

from experiments.benchmarks.peers_lib import spec as spec_lib
from experiments.benchmarks.peers_lib import torch_model
from experiments.benchmarks.peers_lib import workload

# DDP overlaps its all-reduce with the backward pass, which on an accelerator
# takes about two thirds of a step.
BACKWARD_SHARE = 2 / 3


def _init_process_group(rank: int) -> None:
  # torchrun's store outlives a restart. Without a new prefix, Gloo may read the
  # address of a dead rank from it and hang.
  store = distributed.PrefixStore(
    f'attempt_{os.environ["TORCHELASTIC_RESTART_COUNT"]}',
    distributed.TCPStore(
      os.environ['MASTER_ADDR'], int(os.environ['MASTER_PORT'])
    ),
  )
  distributed.init_process_group(
    'gloo', store=store, rank=rank, world_size=int(os.environ['WORLD_SIZE'])
  )


def main(spec: spec_lib.Spec, index: int) -> None:
  worker = workload.Worker(spec, index)
  model = torch_model.Model(spec.shape.width, BACKWARD_SHARE)
  optimizer = torch_model.inner_optimizer(model)
  worker.measure_bare_loop(torch_model.make_step(worker, model, optimizer))
  checkpoint = spec.path('checkpoint.pt')
  if worker.is_restart:
    state = torch.load(checkpoint, mmap=True, weights_only=True)
    model.load_state_dict(state['model'])
    optimizer.load_state_dict(state['optimizer'])
    del state
  elif index == 0:
    state = {'model': model.state_dict(), 'optimizer': optimizer.state_dict()}
    torch.save(state, checkpoint)
  worker.log('built')
  _init_process_group(index)
  parallel = torch.nn.parallel.DistributedDataParallel(
    model, gradient_as_bucket_view=True
  )
  if spec.codec:
    parallel.register_comm_hook(None, default_hooks.fp16_compress_hook)
  parallel_step = torch_model.make_step(worker, parallel, optimizer)

  def step(wait_s: float) -> None:
    parallel_step(wait_s)
    worker.log('sync', workers=distributed.get_world_size())

  worker.train(step)
