"""Writes the stored runs with the release on PYTHONPATH. See README.md above."""

from concurrent import futures
import contextlib
import os
import pathlib
import runpy
import shutil
import subprocess
import sys
import time

import numpy as np
import portpicker

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.runs import assembly
from tests.compatibility.c79ef4d import write_runs as third_release

TIMEOUT_S = 300
MODIFIED_S = 1_700_000_000  # The key of a token cache depends on this time.
UNEQUAL = (
  'train', '--config=config.py', '--workdir=unequal',
  '--config.launch.runtime=threads',
  '--config.launch.unequal=1.launch.speed=0.5,1.data.path=sums.txt',
)  # fmt: skip
SITES = (
  'syncer', '--config=config.py', '--workdir=sites',
  '--config.sync.islands_max=3',
)  # fmt: skip
SITE_DATA = {'site-a': 'corpus.txt', 'site-b': 'sums.txt'}
CONNECT = (
  'syncer', '--config=connect', '--workdir=connect',
  '--config.sync.fragments=2', '--config.sync.period=8',
  '--config.outer.momentum=0.5', '--config.checkpoint.keep=1',
  '--config.metrics.tensorboard=False', '--config.metrics.status_port=-1',
)  # fmt: skip


def island_command(name):
  return (
    'island', f'--invite={name}.invite', f'--workdir={name}',
    f'--config.data.path={SITE_DATA[name]}', '--config.data.cache_dir=cache',
  )  # fmt: skip


def own_loop(address, index):
  """Moves the parameters toward 1, and returns those that it began with."""
  params = {'bias': np.zeros(3, 'f'), 'layers': [np.zeros((2, 3), 'f')]}
  island = diloco_jax.connect(
    address,
    params,
    token=pathlib.Path('connect/token').read_text().strip(),
    index=index,
    workdir=pathlib.Path(f'loop-{index}'),
  )
  params = first = island.params
  while not island.should_stop:
    time.sleep(0.05)
    bias, layer = (0.95 * x + 0.05 for x in (params['bias'], *params['layers']))
    params = island.step(
      {'bias': bias, 'layers': [layer]},
      tokens=5 + index,
      loss=float(np.mean((bias - 1) ** 2)),
      state={'mean': np.float32([7, 8])},
    )
  island.close()
  return first


def chat_config():
  config = runpy.run_path('config.py')['get_config']()
  config.data.path, config.data.tokenizer = 'chat.jsonl', 'hf:tests/tiny'
  config.data.sequence, config.data.cache_dir = 48, 'chat_cache'
  config.model.vocab = 384
  return config_lib.resolve(config)


def chat_batch():
  return assembly.first_batch(assembly.make_task(chat_config()))


@contextlib.contextmanager
def running(*words):
  """Starts a subcommand, and waits for its success at the end of the block."""
  with subprocess.Popen([sys.executable, '-m', 'diloco_jax', *words]) as child:
    try:
      yield child
      assert child.wait(TIMEOUT_S) == 0, words
    finally:
      child.kill()


def command(*words):
  subprocess.run([sys.executable, '-m', 'diloco_jax', *words], check=True)


def wait_for_address(syncer, workdir):
  path = pathlib.Path(workdir, 'syncer.address')
  while not path.exists():
    assert syncer.poll() is None
    time.sleep(0.05)
  return path.read_text().strip()


def write_sites():
  advertise = f'--advertise=127.0.0.1:{portpicker.pick_unused_port()}'
  with running(*SITES, advertise) as syncer:
    wait_for_address(syncer, 'sites')
    for name in *SITE_DATA, 'revoked':
      words = f'--name={name}', f'--out={name}.invite'
      command('invite', '--workdir=sites', *words)
    command('invite', '--workdir=sites', '--revoke=revoked')
    with contextlib.ExitStack() as islands:
      for name in SITE_DATA:
        words = *island_command(name), '--config.launch.step_floor_ms=300'
        islands.enter_context(running(*words))


def write_connect():
  words = *CONNECT, '--config.steps=24', '--config.launch.port=0'
  with running(*words) as syncer, futures.ThreadPoolExecutor() as pool:
    address = wait_for_address(syncer, 'connect')
    list(pool.map(own_loop, [address] * 2, range(2)))


def main():
  third_release.write_chat()
  os.utime('chat.jsonl', (MODIFIED_S, MODIFIED_S))
  np.savez('chat_batch.npz', **chat_batch())
  sums = (f'{k} + {k % 7} = {k + k % 7}\n' for k in range(500))
  pathlib.Path('sums.txt').write_text(''.join(sums))
  write_connect()
  write_sites()
  command(*UNEQUAL, '--config.launch.step_floor_ms=300')
  for path in [*pathlib.Path().glob('*/cache')]:
    shutil.rmtree(path)
  for pattern in '**/*.html', '**/*.png':
    for path in pathlib.Path().glob(pattern):
      path.unlink()


if __name__ == '__main__':
  main()
