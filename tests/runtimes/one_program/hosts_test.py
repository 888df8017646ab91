"""Two processes from a wheel fine-tune a Llama checkpoint as one program."""

import contextlib
import json
import pathlib
import shutil
import subprocess

import numpy as np
import portpicker
import pytest

import diloco_jax
from tests.cli import installed_test
from tests.conformance import tasks
from tests.models.pretrained import reference_test
from tests.models.pretrained import tiny_models

pytestmark = pytest.mark.slow
prefix = installed_test.prefix

STEPS = 30
CONFIG = f"""
import os
import signal

from diloco_jax import config as config_lib
from diloco_jax.data.text import mixture
from diloco_jax.runtimes.one_program import hosts

read = mixture.TrainingBatches._batch_at

def watched(self, positions):
  if 'WATCHED' in os.environ and positions.start >= 8:
    with open(os.environ['WATCHED'], 'a') as file:  # Gloo also writes to stdout.
      print(self.lane, len(positions), file=file)
  if positions.start // 8 == int(os.environ.get('STOP_AT', -1)):
    del os.environ['STOP_AT']
    signal.raise_signal(signal.SIGTERM)
  return read(self, positions)

mixture.TrainingBatches._batch_at = watched
if 'OWN_DISKS' in os.environ:
  hosts.Hosts.visible = lambda self, folder: None

def get_config():
  config = config_lib.default_config()
  config.init_from, config.launch.runtime = 'base', 'one_program'
  config.islands, config.steps, config.inner.warmup_steps = 4, {STEPS}, 2
  config.data.path = 'text.txt'
  config.data.sequence, config.data.batch, config.inner.accumulate = 16, 8, 2
  config.sync.period, config.sync.fragments, config.outer.momentum = 4, 2, 0.5
  config.metrics.final_eval_tokens = 128
  return config
"""


@pytest.fixture
def train(prefix, tmp_path):
  tiny_models.write(tmp_path / 'base')
  (tmp_path / 'config.py').write_text(CONFIG)
  (tmp_path / 'text.txt').write_text(
    ''.join(f'the sea carries {k}\n' for k in range(2000))
  )

  def start(flags, *variables, devices=4):
    """Runs a process for each set of variables; returns exit codes and output."""
    words = [
      prefix / 'bin/diloco-jax',
      'train',
      '--config=config.py',
      *flags.split(),
    ]
    if len(variables) > 1:
      words += [
        '--config.mesh.processes=2',
        f'--coordinator=127.0.0.1:{portpicker.pick_unused_port()}',
      ]
    shared = installed_test.environment() | {
      'JAX_NUM_CPU_DEVICES': str(devices)
    }
    with contextlib.ExitStack() as stack:
      processes = []
      for rank, own in enumerate(variables):
        log = stack.enter_context((tmp_path / f'{rank}.log').open('w'))
        process = subprocess.Popen(
          [*words, f'--rank={rank}'],
          cwd=tmp_path,
          env=shared | own,
          stdout=log,
          stderr=log,
        )
        processes.append(stack.enter_context(process))
        stack.callback(process.kill)
      codes = [x.wait(900) for x in processes]
    said = [(tmp_path / f'{k}.log').read_text() for k in range(len(codes))]
    print(*said, sep='\n')
    return codes, said

  return start


def summary(folder):
  return json.loads((folder / 'summary.json').read_text())


def reads(path):
  return set(path.read_text().splitlines())


@pytest.mark.filterwarnings('default')
def test_they_stop_together_resume_and_export(train, prefix, tmp_path):
  assert train('--workdir=whole', {}, devices=1)[0] == [0]
  # Checkpoints are written in the background all the time.
  flags = '--workdir=run --config.mesh.fsdp=2 --config.checkpoint.every_s=0.01'
  apart = {'OWN_DISKS': '1'}
  codes, _ = train(flags, {}, {'STOP_AT': '9', 'WATCHED': 'first'})
  assert (codes, summary(tmp_path / 'run')['global_step']) == ([130, 130], 9)
  assert reads(tmp_path / 'first') == {'2 4', '3 4'}
  assert train(flags, apart | {'STOP_AT': '18'}, apart)[0] == [130, 130]
  # With fewer devices, each process has half of the rows of every island.
  codes, _ = train(flags, {}, {'WATCHED': 'last'}, devices=1)
  assert codes == [0, 0]
  assert reads(tmp_path / 'last') == {f'{m} 4' for m in range(4)}
  resumed, whole = summary(tmp_path / 'run'), summary(tmp_path / 'whole')
  print(
    'difference in the held-out loss:',
    resumed['eval_loss'] - whole['eval_loss'],
  )
  assert resumed['eval_loss'] == pytest.approx(whole['eval_loss'], abs=1e-5)
  assert (
    resumed['tokens_merged'] == resumed['tokens_trained'] == STEPS * 4 * 8 * 16
  )

  installed_test.run(
    prefix / 'bin/diloco-jax',
    'export',
    '--workdir=run',
    '--out=out',
    '--dtype=float32',
    cwd=tmp_path,
  )
  torch = pytest.importorskip('torch')
  batch = next(diloco_jax.load(tmp_path / 'run').task.batches('test', None))
  assert np.all(batch['mask'])
  tokens = torch.tensor(batch['tokens']).long()
  loss = reference_test.reference_model(tmp_path / 'out')(
    tokens, labels=tokens
  ).loss
  assert loss.item() == pytest.approx(resumed['eval_loss'], abs=1e-5)


@pytest.mark.extended
def test_an_error_of_one_ends_both_and_the_folder_stays_usable(train):
  codes, said = train('--workdir=run --config.data.batch=2', {}, {})
  assert codes == [2, 2]
  assert all('data.batch' in x for x in said)
  assert train('--workdir=run', {'STOP_AT': '2'}, devices=1)[0] == [130]
  assert train('--workdir=run', {}, devices=1)[0] == [0]


FAILING = f"""
import os
import sys

sys.path.append({str(pathlib.Path(__file__).parents[3])!r})
from diloco_jax.runtimes.one_program import hosts
from tests.conformance import tasks
from tests.conformance import trial

hosts.Hosts.visible = lambda self, folder: None
tasks.recorded = lambda loss, *_: loss

class Broken(tasks.Learned):
  steps = 60
  trains = False

  def training(self, lease):
    for step, batch in enumerate(super().training(lease)):
      self.trains |= step > 20
      yield batch

  def held_out(self):
    yield from super().held_out()
    if self.trains:  # An earlier error would be refused before training.
      raise OSError('the second held-out file cannot be read')

def make(config):
  return Broken() if 'BROKEN' in os.environ else tasks.Learned()

def get_config():
  return trial.configured({{
    'task': 'config:make', 'launch.runtime': 'one_program', 'steps': 64,
    'metrics.eval_every_steps': 40,
  }})
"""


def test_the_errors_of_one_host_lose_no_training(train, tmp_path):
  (tmp_path / 'config.py').write_text(FAILING)
  codes, said = train('--workdir=run', {}, {'BROKEN': '1'}, devices=1)
  assert 0 not in codes
  assert all('the second held-out file cannot be read' in x for x in said)
  assert 'the next training file cannot be read' in said[1]
  assert (tmp_path / 'run/checkpoints/program/60').exists()
  shutil.rmtree(tmp_path / 'run/checkpoints')
  codes, said = train('--workdir=run', {}, {}, devices=1)
  assert codes == [0, 0]
  assert 'from its model of step 60' in said[0]
  assert diloco_jax.load(tmp_path / 'run', tasks.Learned()).state['bias'] == 1


INTERRUPTED = (
  CONFIG
  + """
import time
from diloco_jax.runtimes.one_program import loop

def compiled(*_):
  if 'INTERRUPTED' in os.environ:
    signal.raise_signal(signal.SIGTERM)
  time.sleep(600)

loop._compiled = compiled
"""
)


@pytest.mark.parametrize('rank', [0, 1])
def test_a_signal_during_the_start_ends_all_with_130(train, tmp_path, rank):
  (tmp_path / 'config.py').write_text(INTERRUPTED)
  variables = [{'INTERRUPTED': '1'} if k == rank else {} for k in (0, 1)]
  codes, said = train('--workdir=run', *variables, devices=1)
  assert codes == [130, 130]
  assert not any('Traceback' in x for x in said)
