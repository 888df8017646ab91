r"""Times a training step in APPFL's virtual-time asynchronous simulator.

It needs Python 3.11, a CPU build of PyTorch and an environment of its own:

  python3.11 -m venv peer/
  peer/bin/pip install torch==2.13.0
  peer/bin/pip install --no-deps appfl==1.12.0
  peer/bin/pip install blosc==1.11.4 colorama==0.4.6 matplotlib==3.11.2 \
    numpy==2.4.6 omegaconf==2.4.0 opacus==1.6.0 pandas==3.1.2 \
    scikit-learn==1.9.1 scipy==1.17.1 seaborn==0.13.2 tqdm==4.70.2 \
    wandb==0.32.0 zstd==1.5.7.2
  peer/bin/python experiments/benchmarks/virtual_node/peer.py

Sixteen clients train four square layers, and FedAsync merges each update on
arrival. The script prints one JSON line with the cost of a step in the middle
of the run and in a plain PyTorch loop. It fails if the loss does not fall.

The settings favor APPFL. AdamW is fused, logging is off, and so is
`optimize_memory`, which by default runs the garbage collector many times for
each update. Pip's warnings about APPFL's other dependencies are harmless.
"""

import contextlib
import importlib.metadata
import itertools
import json
import logging
import os
import sys
import tempfile
import time
import types

from omegaconf import OmegaConf
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

CLIENTS, ROWS, WIDTH, BATCH, PERIOD = 16, 256, 128, 8, 12
# Equally fast clients arrive in waves, so these count whole waves of updates.
WARM_UP, WINDOW = 2 * CLIENTS, 4 * CLIENTS
ADAMW = {'lr': 1e-3, 'fused': True}
LEAN = {'optimize_memory': False}


# APPFL loads the next three functions from this file by their names.
def make_model():
  layers = []
  for _ in range(4):
    layers += [torch.nn.Linear(WIDTH, WIDTH, bias=False), torch.nn.Tanh()]
  return torch.nn.Sequential(*layers)


def make_data(seed):
  x = torch.randn(ROWS, WIDTH, generator=torch.Generator().manual_seed(seed))
  return torch.utils.data.TensorDataset(x, x.flip(-1) / 4), None


def no_metric(targets, outputs):
  del targets, outputs
  return 0.0


def _clocks():
  return time.process_time(), time.perf_counter()


def _ms_per_step(began, ended, steps):
  return [1000 * (b - a) / steps for a, b in zip(began, ended, strict=True)]


@torch.no_grad()
def _loss(model):
  rows = (make_data(k)[0].tensors for k in range(CLIENTS))
  x, y = map(torch.cat, zip(*rows, strict=True))
  return torch.nn.functional.mse_loss(model(x), y).item()


def _make_driver():
  # APPFL imports piq, and hence torchvision, only for reports on image quality.
  sys.modules['piq'] = types.ModuleType('piq')
  from appfl import agent
  from appfl import vsim

  shared = {
    'model_configs': {'model_path': __file__, 'model_name': 'make_model'},
    'train_configs': {
      'trainer': 'VanillaTrainer',
      'mode': 'step',
      'num_local_steps': PERIOD,
      'optim': 'AdamW',
      'optim_args': ADAMW,
      'loss_fn': 'MSELoss',
      'metric_path': __file__,
      'metric_name': 'no_metric',
      'train_batch_size': BATCH,
      'logging_output_filename': '',
      **LEAN,
    },
  }
  serving = {
    'num_clients': CLIENTS,
    'num_global_epochs': WARM_UP + WINDOW + CLIENTS,
    'scheduler': 'AsyncScheduler',
    'scheduler_kwargs': LEAN,
    'aggregator': 'FedAsyncAggregator',
    'aggregator_kwargs': LEAN,
    **LEAN,
  }
  server = agent.ServerAgent(
    OmegaConf.create({'client_configs': shared, 'server_configs': serving})
  )
  clients = []
  for k in range(CLIENTS):
    data = {
      'dataset_path': __file__,
      'dataset_name': 'make_data',
      'dataset_kwargs': {'seed': k},
    }
    config = {'client_id': str(k), 'data_configs': data, **shared, **LEAN}
    clients.append(agent.ClientAgent(OmegaConf.create(config)))
  return vsim.AsyncSimDriver(
    server,
    clients,
    profiles={x.get_id(): vsim.ClientProfile() for x in clients},
    max_in_flight=CLIENTS,
    logger=vsim.VsimLogger(),
    base_step_time=1.0,
  )


def time_simulator():
  """Returns the CPU and wall milliseconds of a step in the simulator."""
  driver, steps, marks = _make_driver(), itertools.count(), {}

  def count_step(*_):
    step, updates = next(steps), len(driver.history)
    if updates not in marks:
      marks[updates] = step, _clocks()

  before = _loss(driver.server.model)
  with register_optimizer_step_post_hook(count_step):
    driver.run()
  after = _loss(driver.server.model)
  if not after < 0.95 * before:
    raise RuntimeError(f'The loss went from {before:.4f} to {after:.4f}.')
  if len({x['cid'] for x in driver.history[:WARM_UP]}) < CLIENTS:
    raise RuntimeError('A client sent no update before the window.')
  (first, began), (last, ended) = marks[WARM_UP], marks[WARM_UP + WINDOW]
  return _ms_per_step(began, ended, last - first)


def time_plain_loop():
  """Returns the CPU and wall milliseconds of a step without the simulator."""
  model = make_model()
  optimizer = torch.optim.AdamW(model.parameters(), **ADAMW)
  x, y = make_data(0)[0].tensors
  batches = itertools.cycle(zip(x.split(BATCH), y.split(BATCH), strict=True))
  for steps in WARM_UP * PERIOD, WINDOW * PERIOD:
    began = _clocks()
    for inputs, targets in itertools.islice(batches, steps):
      optimizer.zero_grad()
      torch.nn.functional.mse_loss(model(inputs), targets).backward()
      optimizer.step()
  return _ms_per_step(began, _clocks(), steps)


def main():
  torch.set_num_threads(1)
  logging.disable(logging.INFO)
  with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
    os.environ.update(
      HOME=folder,
      MPLCONFIGDIR=folder,
      TORCHINDUCTOR_CACHE_DIR=folder,
      WANDB_MODE='disabled',
      WANDB_ERROR_REPORTING='false',
    )
    cpu_ms, wall_ms = time_simulator()
    plain_ms, _ = time_plain_loop()
  result = {
    'simulator': f'APPFL {importlib.metadata.version("appfl")}',
    'mode': 'vsim AsyncSimDriver, FedAsync, fused AdamW, optimize_memory off',
    'torch': torch.__version__,
    'cpu_ms_per_step': round(cpu_ms, 3),
    'wall_ms_per_step': round(wall_ms, 3),
    'plain_cpu_ms_per_step': round(plain_ms, 3),
  }
  print(json.dumps(result))


if __name__ == '__main__':
  sys.dont_write_bytecode = True  # APPFL imports this file again.
  main()
