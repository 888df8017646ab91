"""Invited sites, on machines with private disks and networks."""

import contextlib
import json
import os
import pathlib
import shlex
import shutil
import subprocess
import sys
import time

import numpy as np
import pytest

from diloco_jax.runs.directory import invitations
from tests.models.pretrained import tiny_models
from tests.telemetry import whole_runs

pytestmark = pytest.mark.slow
ROOT = pathlib.Path(__file__).parents[2]
TEMPLATE = (
  '{% for m in messages %}{{ m.role }}: {{ m.content }}<end>{% endfor %}'
  '{% if add_generation_prompt %}assistant: {% endif %}'
)
CONFIG = """
from diloco_jax import config as config_lib

def get_config():
  c = config_lib.default_config()
  c.init_from, c.lora.rank = 'base', 2
  c.islands, c.steps, c.launch.step_floor_ms = 3, 120, 250
  c.data.sequence, c.data.batch = 64, 2
  c.sync.fragments, c.sync.period = 2, 4
  c.inner.lr, c.inner.warmup_steps = 0.01, 2
  c.checkpoint.every_s = 2.0
  c.metrics.status_port, c.metrics.tensorboard = -1, False
  return c
"""


class Machines(contextlib.ExitStack):
  """Each sees only its own folder of `root`, and a bridge on the machine s."""

  def __init__(self, root):
    super().__init__()
    self.root, self.prefix = root, f'diloco{os.getpid()}'

  def ip(self, host, words):
    subprocess.run(['ip', '-n', self.prefix + host, *words.split()], check=True)

  def build(self):
    for k, host in enumerate('sabc', 1):
      (self.root / host / host).mkdir(parents=True)
      subprocess.run(['ip', 'netns', 'add', self.prefix + host], check=True)
      self.callback(subprocess.run, ['ip', 'netns', 'del', self.prefix + host])
      if host == 's':
        self.ip('s', 'link add eth0 type bridge')
      else:
        peer = f'peer name eth0 netns {self.prefix}{host}'
        self.ip('s', f'link add to-{host} up master eth0 type veth {peer}')
      self.ip(host, f'address add 10.77.0.{k}/24 dev eth0')
      self.ip(host, 'link set eth0 up')
      self.ip(host, 'link set lo up')

  def home(self, host):
    return self.root / host / host

  def start(self, host, words):
    home = str(self.root / host)
    script = 'mount --bind "$HOME" "$0"; cd "$HOME"; exec "$@"'
    with (self.root / f'{host}.log').open('ab') as log:
      child = subprocess.Popen(
        ['ip', 'netns', 'exec', self.prefix + host, 'sh', '-ec', script,
         self.root, sys.executable, '-m', 'diloco_jax', *shlex.split(words)],
        env=os.environ | {'PYTHONPATH': str(ROOT), 'HF_HUB_OFFLINE': '1'}
        | dict.fromkeys(('HOME', 'TMPDIR', 'XDG_CACHE_HOME'), home),
        stdout=log, stderr=log,
      )  # fmt: skip
    self.callback(child.wait)
    self.callback(child.kill)
    return child

  def run(self, host, words):
    assert self.start(host, words).wait(400) == 0, self.log(host)

  def log(self, host):
    return (self.root / f'{host}.log').read_text()

  def wait_for(self, host, text, count=1):
    deadline = time.monotonic() + 300
    while (log := self.log(host)).count(text) < count:
      assert time.monotonic() < deadline and 'Traceback' not in log, log
      time.sleep(0.2)


@pytest.fixture
def net(tmp_path):
  with Machines(tmp_path) as machines:
    try:
      machines.build()
    except (OSError, subprocess.CalledProcessError) as e:
      pytest.skip(f'network namespaces are unavailable: {e}')
    base = tiny_models.write(machines.home('s') / 'base')
    (base / 'chat_template.jinja').write_text(TEMPLATE)
    (machines.home('s') / 'run.py').write_text(CONFIG)
    yield machines


def start_syncer(net, more=''):
  command = 'syncer --config=run.py --workdir=run --advertise=10.77.0.1:8476'
  return net.start('s', f'{command} {more}')


def invited(net, host):
  """Sets a site up with weights, but no tokenizer; returns its command."""
  name = f'site-{host}'
  net.run('s', f'invite --workdir=run --name={name} --out={name}.invite')
  shutil.move(net.home('s') / f'{name}.invite', net.home(host))
  others = shutil.ignore_patterns('tokenizer*', 'chat*')
  shutil.copytree(
    net.home('s') / 'base', net.home(host) / 'mine', ignore=others
  )
  with (net.home(host) / 'chats.jsonl').open('w') as file:
    for k in range(400):
      turns = (('user', f'{host} {k}?'), ('assistant', f'the sea {k % 7}'))
      messages = [{'role': x, 'content': y} for x, y in turns]
      file.write(json.dumps({'messages': messages}) + '\n')
  own = '--config.data.path=chats.jsonl --config.init_from=mine'
  return f'island --invite={name}.invite --workdir=island {own}'


def test_three_sites_fine_tune_a_chat_model(net):
  syncer = start_syncer(net)
  net.wait_for('s', 'syncer started')
  impatient = '--config.launch.transport.keepalive_s=3'
  sites = {x: net.start(x, f'{invited(net, x)} {impatient}') for x in 'abc'}
  for x in sites:
    net.wait_for(x, 'training loss')
  net.ip('s', 'link set to-b nomaster')
  revoking = net.start('s', 'invite --workdir=run --revoke=site-c')
  net.wait_for('b', 'lost the syncer')
  net.ip('s', 'link set to-b master eth0')
  codes = [x.wait(300) for x in (revoking, syncer, *sites.values())]
  assert codes == [0, 0, 0, 0, 2], [net.log(x) for x in 'sabc']
  assert 'got a revoked invitation' in net.log('c')
  assert 'reconnected to the syncer' in net.log('b')
  assert 'island 1 (site-b) joined' in net.log('s')
  assert 'reassigned' not in net.log('s')
  summary = json.loads((net.home('s') / 'run/summary.json').read_text())
  assert summary['goodput'] > 0 and summary['tokens_per_s'] > 0

  exporting = net.start('b', 'export --workdir=island --out=my_model')
  net.run('s', 'export --workdir=run --out=my_model')
  assert exporting.wait(300) == 0, net.log('b')
  ours, theirs = (net.home(x) / 'my_model' for x in 'sb')
  for path in ours.iterdir():
    assert path.read_bytes() == (theirs / path.name).read_bytes(), path
  base = tiny_models.read(net.home('s') / 'base')
  assert any(np.any(x != base[k]) for k, x in tiny_models.read(ours).items())
  secret = invitations.read(net.home('b') / 'site-b.invite').credential[-64:]
  files = (x for x in net.root.rglob('*') if x.is_file())
  holders = [x.name for x in files if secret.encode() in x.read_bytes()]
  assert holders == ['site-b.invite']


@pytest.mark.extended
def test_the_model_survives_the_loss_of_the_syncers_machine(net):
  run, more = net.home('s') / 'run', '--config.islands=1 --config.steps=9999'
  syncer = start_syncer(net, more)
  net.wait_for('s', 'syncer started')
  command = invited(net, 'b')
  island = net.start('b', command)
  net.wait_for('b', 'training loss', 2)
  syncer.kill()
  syncer.wait()
  shutil.copytree(run, net.root / 'copy')
  # The copy knows neither the next syncer nor the island's next incarnation.
  island.terminate()
  island.wait(60)
  island = net.start('b', command)
  net.wait_for('b', 'waiting for the syncer')
  syncer = start_syncer(net, more)
  net.wait_for('b', 'training loss', net.log('b').count('training loss') + 2)
  syncer.kill()
  syncer.wait()
  shutil.rmtree(run)
  (net.root / 'copy').rename(run)
  merges = len(whole_runs.WholeRun(run).kind('merge'))
  start_syncer(net, more)
  net.wait_for('s', 'later merges are rolled back')
  net.wait_for('b', 'island 0, incarnation', 3)
  net.wait_for('b', 'training loss', net.log('b').count('training loss') + 2)
  assert len(whole_runs.WholeRun(run).kind('merge')) > merges
  island.terminate()
  assert island.wait(60) == 0
  shutil.copy(net.home('s') / 'run.py', net.home('b'))
  net.run(
    'b',
    'train --config=run.py --workdir=anew --config.init_from=island '
    '--config.data.path=chats.jsonl --config.steps=4 '
    '--config.launch.runtime=virtual',
  )
  before, after = (
    whole_runs.WholeRun(net.home('b') / x).rows[0]['loss']
    for x in ('island', 'anew')
  )
  assert after < 0.9 * before
