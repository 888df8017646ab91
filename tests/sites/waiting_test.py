"""An island waits for its syncer by one rule, in every phase."""

import contextlib
import json
import os
import pathlib
import shlex
import signal
import subprocess
import sys
import time

import portpicker
import psutil
import pytest

from diloco_jax import main
from diloco_jax.run_dir import RunDir
from diloco_jax.runtimes.processes import restarting

pytestmark = pytest.mark.slow
ROOT = pathlib.Path(__file__).parents[2]
ALONE_S = 2
DEADLINE_S = 400
# The syncer's flags for each phase in which an island may lose it.
PHASES = {
  'config': '',
  'compiling': '',
  'joining': '--config.islands=2',  # The other island never comes.
  'training': '',
  'reading': '',
  'workers': '--config.data.workers=1 --config.data.stall_s=2',
  'blocked': '',
  'restart': '',
}
# The command, with a compilation that lasts for as long as the file `hold` exists,
# a step that hangs once if the file `hang` does, and a read that `block` blocks.
ISLAND = """
import pathlib, time
from diloco_jax import main
from diloco_jax.cli import dispatch

def run(name, words, original=dispatch.run):
  from diloco_jax.data.feed import Feed, WorkerFeed
  from diloco_jax.island.hook import Island
  from diloco_jax.roles import compiling

  def compile_slowly(*args, original=compiling.checked_trainer):
    print('test: compiling', flush=True)
    while pathlib.Path('hold').exists():
      time.sleep(0.1)
    return original(*args)

  def step(*args, original=Island.step, **kwargs):
    if pathlib.Path('hang').exists():
      pathlib.Path('hang').unlink()
      time.sleep(3600)
    return original(*args, **kwargs)

  def take(feed, original=Feed._take):
    while pathlib.Path('block').exists():
      time.sleep(0.1)
    return original(feed)

  def next_of(feed, place, original=WorkerFeed._next_of):
    WorkerFeed._next_of = original
    print('test: reading from a worker', flush=True)
    return original(feed, place)

  WorkerFeed._next_of = next_of
  compiling.checked_trainer = compile_slowly
  Island.step = step
  Feed._take = take
  return original(name, words)

if __name__ == '__main__':  # A data worker imports this file too.
  dispatch.run = run
  main.run()
"""


class Run(contextlib.ExitStack):
  """A syncer with shared tokens, and islands in empty folders."""

  def __init__(self, root):
    super().__init__()
    self.root = root
    self.port = portpicker.pick_unused_port()

  def start(self, who, *words, **variables):
    (self.root / who).mkdir(exist_ok=True)
    variables |= {
      'PYTHONPATH': str(ROOT),
      'PYTHONUNBUFFERED': '1',
      'JAX_DISABLE_MOST_OPTIMIZATIONS': '1',
      'XDG_CACHE_HOME': str(self.root / who / 'cache'),
    }
    with (self.root / f'{who}.log').open('ab') as log:
      process = subprocess.Popen(
        [sys.executable, *words],
        cwd=self.root / who,
        env=os.environ | variables,
        stdout=log,
        stderr=log,
      )
    self.callback(process.wait)
    self.callback(process.kill)
    return process

  def command(self, words):
    with contextlib.chdir(self.root / 'syncer'):
      assert main.main(['', *shlex.split(words)]) == 0

  def serve(self, flags=''):
    starts = self.log('syncer').count('syncer started')
    words = (
      f'syncer --config=tiny --workdir=run --advertise=127.0.0.1:{self.port}'
      ' --config.launch.address=127.0.0.1 --config.metrics.status_port=-1'
      ' --config.islands=1 --config.steps=100000 --config.model.depth=1'
      ' --config.data.path=tokens --config.data.batch=16'
      ' --config.launch.step_floor_ms=50'
      f' --config.sync.limits.alone_s={ALONE_S} {flags}'
    )
    syncer = self.start('syncer', '-m', 'diloco_jax', *shlex.split(words))
    self.wait_for('syncer', 'syncer started', starts + 1)
    return syncer

  def invite(self, who, flags='--share_data'):
    words = f'invite --workdir=run --name={who} --out=../{who}.invite {flags}'
    self.command(words)

  def island(self, who, *flags, **variables):
    words = 'island', f'--invite=../{who}.invite', '--workdir=island', *flags
    (self.root / 'program.py').write_text(ISLAND)
    return self.start(who, '../program.py', *words, **variables)

  def touch(self, who, name):
    (self.root / who).mkdir(exist_ok=True)
    (self.root / who / name).touch()

  def log(self, who):
    return (self.root / f'{who}.log').read_text()

  def wait_for(self, who, text, count=1):
    deadline = time.monotonic() + DEADLINE_S
    while (log := self.log(who)).count(text) < count:
      assert time.monotonic() < deadline and 'Traceback' not in log, log
      time.sleep(0.1)

  def wait_for_more(self, who, text):
    self.wait_for(who, text, self.log(who).count(text) + 1)

  def has_checkpoint(self, who):
    return any(RunDir(self.root / who / 'island').checkpoints.glob('*/*'))

  def assert_ends(self, who, process, code, text):
    assert process.wait(DEADLINE_S) == code, self.log(who)
    assert text in self.log(who) and 'Traceback' not in self.log(who)


@pytest.fixture
def run(tmp_path):
  (tmp_path / 'syncer').mkdir()
  (tmp_path / 'syncer/text.txt').write_text('\n'.join(map(str, range(300_000))))
  (tmp_path / 'syncer.log').touch()
  with Run(tmp_path) as made:
    words = 'tokenize --config=tiny --config.data.path=text.txt --out=tokens'
    made.command(words)
    yield made


def kill(process):
  process.kill()
  process.wait()


def kill_child(island):
  (child,) = psutil.Process(island.pid).children()
  child.kill()


def lose_syncer(run, phase, *flags):
  """Returns an island whose syncer has crashed during a phase."""
  syncer = run.serve(PHASES[phase])
  if phase == 'training':
    run.invite('a', '')
    (run.root / 'a').mkdir()
    (run.root / 'a/tokens').symlink_to(run.root / 'syncer/tokens')
  else:
    run.invite('a')
  if phase == 'config':
    kill(syncer)
    return run.island('a', *flags)
  if phase == 'compiling':
    run.touch('a', 'hold')
  island = run.island('a', *flags)
  events = {
    'compiling': 'test: compiling',
    'joining': 'joining the run',
    'workers': 'test: reading from a worker',
  }
  run.wait_for('a', events.get(phase, 'own step'))
  if phase == 'blocked':
    run.touch('a', 'block')
  kill(syncer)
  if phase == 'restart':
    kill_child(island)
  return island


@pytest.mark.extended
@pytest.mark.parametrize('phase', PHASES)
def test_an_island_gives_up_after_wait_s(run, phase):
  island = lose_syncer(run, phase, '--wait_s=20')
  run.assert_ends('a', island, 2, 'no answer within 20 s')
  assert run.log('a').count('crashed') == (phase == 'restart')
  if phase in ('training', 'reading', 'workers'):
    assert run.has_checkpoint('a')


@pytest.mark.extended
@pytest.mark.parametrize('phase', PHASES)
def test_an_island_outlasts_an_outage(run, phase):
  island = lose_syncer(run, phase, '--config.launch.restart.freeze_s=5')
  time.sleep(5 * ALONE_S)
  for name in 'hold', 'block':
    (run.root / 'a' / name).unlink(missing_ok=True)
  run.serve(f'{PHASES[phase]} --config.sync.limits.start_timeout_s=1')
  run.wait_for_more('a', 'own step')
  island.terminate()
  run.assert_ends('a', island, 0, 'terminated after')
  assert run.log('a').count('the island has') == (phase == 'restart')
  assert 'is replaced' not in run.log('a')


@pytest.mark.extended
def test_three_islands_finish_after_an_outage(run):
  flags = '--config.islands=3 --config.steps=300'
  syncer = run.serve(flags)
  for who in 'abc':
    run.invite(who)
  islands = {who: run.island(who) for who in 'abc'}
  for who in islands:
    run.wait_for(who, 'own step')
  kill(syncer)
  time.sleep(5 * ALONE_S)
  assert run.serve(flags).wait(DEADLINE_S) == 0, run.log('syncer')
  for who, island in islands.items():
    run.assert_ends(who, island, 0, 'reconnected to the syncer')
    assert 'the island has' not in run.log(who)
  summary = json.loads(RunDir(run.root / 'syncer/run').summary.read_text())
  assert summary['global_step'] == 300


def test_islands_that_compile_or_restart_learn_of_the_end(run):
  syncer = run.serve('--config.steps=16 --config.sync.limits.start_timeout_s=1')
  for who in 'abc':
    run.invite(who)
    run.touch(who, 'hold')
  trainer, compiler = run.island('a'), run.island('b')
  crasher = run.island('c', '--config.launch.restart.backoff_first_s=0')
  for who in 'abc':
    run.wait_for(who, 'test: compiling')
  (run.root / 'a/hold').unlink()
  run.wait_for('a', 'joining the run')
  crasher.send_signal(signal.SIGSTOP)  # This delays the restart.
  kill_child(crasher)
  run.wait_for('syncer', 'for crashed islands to restart')
  crasher.send_signal(signal.SIGCONT)
  run.assert_ends('a', trainer, 0, 'finished after')
  run.assert_ends('b', compiler, 0, 'the run has ended')
  run.assert_ends('c', crasher, 0, 'the run has ended')
  assert syncer.wait(DEADLINE_S) == 0


@pytest.mark.extended
def test_a_job_outlasts_a_stall_and_ends_only_when_it_is_dismissed(run):
  syncer = run.serve('--config.launch.restart.freeze_s=3')
  run.invite('a')
  managed = {restarting.MANAGED_JOB: '1'}
  job = run.island('a', **managed)
  run.wait_for('a', 'own step')
  run.touch('a', 'hang')
  run.wait_for('a', 'has stalled and was killed')
  run.wait_for_more('a', 'own step')
  job.terminate()
  run.assert_ends('a', job, 143, 'terminated after')
  run.command('invite --workdir=run --revoke=a')
  run.assert_ends('a', run.island('a', **managed), 0, 'a revoked invitation')
  kill(syncer)
  job = run.island('a', '--wait_s=1', **managed)
  run.assert_ends('a', job, 0, 'no answer within 1 s')
