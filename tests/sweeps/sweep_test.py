"""Sweeps from a notebook and from the command line."""

import csv
import importlib
import os
import re
import signal
import sys

import jax
from jax.experimental.compilation_cache import compilation_cache
import pytest

import diloco_jax
from diloco_jax import main
from diloco_jax.data import samples
from diloco_jax.data import sources
from diloco_jax.errors import UserError
from diloco_jax.host import program_cache
from diloco_jax.host import shared_cache
from diloco_jax.roles import process
from diloco_jax.sweeps import design
from diloco_jax.sweeps import running
from diloco_jax.sweeps import sweep as sweep_lib
from tests.conformance import tasks
from tests.conformance import trial
from tests.training import optimizer_state_test as line


class Line(line.Line):
  def __init__(self, run):
    self.batch = run.island_batch
    if run.outer.lr == 0.75:
      raise ValueError('<b>broken</b>')

  def batches(self, split, lease):
    if split == 'test':
      return super().batches(split, lease)
    data = sources.Arrays(x=line.X[64:], y=line.X[64:] @ line.W)
    return samples.Batches(data, self.batch, lease, 0)


def sweep(folder, **arguments):
  config = line.settings(24, **{'inner.lr': 0.1, 'inner.warmup_steps': 1})
  config.metrics.eval_every_steps = 12
  return diloco_jax.sweep(config, folder, task=Line, **arguments)


def test_a_grid_with_seeds_and_baselines(tmp_path, capsys):
  grid = {'outer.lr': [0.5, 1.0]}
  rows = sweep(tmp_path, grid=grid, seeds=range(2))
  by = {(x['arm'], x['seed']): x for x in rows}
  assert len(by) == 6 and {x['status'] for x in rows} == {'ok'}
  for seed in 0, 1:
    base, arm = by['data parallelism', seed], by['outer.lr=1.0', seed]
    assert arm['gap'] == pytest.approx(arm['eval_loss'] / base['eval_loss'] - 1)
    assert arm['tokens_trained'] == pytest.approx(
      base['tokens_trained'], rel=0.15
    )
    assert (base['traffic'], arm['traffic']) == ('computed', 'measured')
    assert base['bytes_up'] > arm['bytes_up'] > 0
  assert 'outer.lr, 1.0, is at the edge' in capsys.readouterr().out
  with (tmp_path / 'results.csv').open() as file:
    stored = [float(x['eval_loss']) for x in csv.DictReader(file)]
  assert stored == [x['eval_loss'] for x in rows]
  assert (tmp_path / 'sweep.html').read_text().count('class="series"') == 6
  assert (tmp_path / 'loss_by_time.png').read_bytes().startswith(b'\x89PNG')

  before = {
    x: x.stat().st_mtime_ns for x in tmp_path.glob('runs/*/summary.json')
  }
  (lost := next(iter(before))).unlink()
  again = sweep(tmp_path, grid=grid, seeds=range(2))
  assert again == rows
  assert [x for x, t in before.items() if x.stat().st_mtime_ns != t] == [lost]


@pytest.mark.integration
@pytest.mark.parametrize(
  'settings',
  [
    {'sync.token_budget': 200, 'steps': 200},
    {'launch.unequal': '1.data.batch=21', 'steps': 48},
    {'launch.unequal': '1.data.batch=32,1.launch.speed=0.25', 'steps': 48},
  ],
)
def test_a_baseline_has_the_tokens_of_its_arm(tmp_path, settings, capsys):
  base, arm = sweep(tmp_path, arms={'arm': settings})
  assert 'times the tokens' not in capsys.readouterr().err
  step = base['tokens_trained'] / base['steps']
  assert base['tokens_trained'] == pytest.approx(
    arm['tokens_trained'], abs=4 * step
  )
  assert arm['gap'] == pytest.approx(arm['eval_loss'] / base['eval_loss'] - 1)


@pytest.mark.integration
def test_a_gap_at_unequal_tokens_is_reported(tmp_path, monkeypatch, capsys):
  monkeypatch.setattr(design, '_equivalent_steps', lambda *_: (0, 48, 24))
  sweep(tmp_path, arms={'arm': {'steps': 48}})
  assert re.search(r'arm has merged 2\.\d+ times', capsys.readouterr().err)


@pytest.mark.integration
def test_a_result_is_reused_only_for_the_same_work(
  tmp_path, monkeypatch, capsys
):
  monkeypatch.syspath_prepend(tmp_path)
  code = tmp_path / 'swept_rule.py'
  code.write_text('def merge(deltas, weights):\n  return deltas[0]\n')

  def says():
    arms = {'a': {'sync.merge': 'swept_rule:merge'}}
    (row,) = sweep(tmp_path / 'sweep', arms=arms, baseline=False)
    assert row['status'] == 'ok', row['error']
    return capsys.readouterr().out

  says()
  assert '1 of 1 runs are finished' in says()
  code.write_text(code.read_text().replace('[0]', '[-1]'))
  assert '1 of 1 runs are finished' in says()  # The old code is still loaded.
  importlib.reload(sys.modules['swept_rule'])
  assert 'it differs in sync.merge' in says()
  monkeypatch.setattr(line, 'W', 2 * line.W)
  assert 'it differs in the held-out data and the data' in says()
  loss = Line.loss
  monkeypatch.setattr(Line, 'loss', lambda *x: (loss(*x)[0] / 2, loss(*x)[1]))
  assert 'it differs in the held-out loss and the loss' in says()


@pytest.mark.integration
def test_other_seeds_and_outer_optimizers_reuse_the_compiled_step(
  tmp_path, request, monkeypatch
):
  own = jax.config.jax_compilation_cache_dir
  request.addfinalizer(
    lambda: (
      jax.config.update('jax_compilation_cache_dir', own),
      compilation_cache.reset_cache(),
    )
  )
  jax.config.update('jax_compilation_cache_dir', None)
  monkeypatch.setenv('XDG_CACHE_HOME', str(tmp_path / 'cache'))
  monkeypatch.setattr(program_cache, '_kept', {})
  put, keys = shared_cache._Store.put, []
  monkeypatch.setattr(
    shared_cache._Store, 'put', lambda *x: (keys.append(x[1]), put(*x))
  )

  def steps():
    return [x for x in keys if 'step' in x]

  sweep(tmp_path, baseline=False)
  first = steps()
  sweep(tmp_path, grid={'outer.lr': [0.5]}, seeds=[3], baseline=False)
  assert first and steps() == first


@pytest.mark.parametrize(
  ('text', 'values'),
  [
    ('a, b', ['a', 'b']),
    ('"a,b"', ['a,b']),
    ("""c, 'a,b' ,"", d e""", ['c', 'a,b', '', 'd e']),
    ('a,', ['a', '']),
  ],
)
def test_a_quoted_value_may_contain_commas(text, values):
  grid = sweep_lib.parse_grid(line.settings(8), [f'lora.targets={text}'])
  assert grid == {'lora.targets': values}


@pytest.mark.integration
def test_a_failed_arm_and_a_tuned_baseline(tmp_path):
  arms = {'<bad>': {'outer.lr': 0.75}, 'good': {'inner.lr': 0.2}}
  rows = {x['arm']: x for x in sweep(tmp_path, arms=arms)}
  assert rows['<bad>']['status'] == 'failed'
  assert 'broken' in rows['<bad>']['error']
  tuned = rows['data parallelism, inner.lr=0.2']['eval_loss']
  assert rows['good']['gap'] == pytest.approx(
    rows['good']['eval_loss'] / tuned - 1
  )
  page = (tmp_path / 'sweep.html').read_text()
  assert 'broken' in page and '<bad>' not in page and '<b>' not in page


@pytest.mark.parametrize(
  ('arguments', 'cause'),
  [
    ({'grid': {'outer.lrr': [1]}}, 'mean outer.lr'),
    ({'grid': {'outer.lr': ['fast']}}, 'type float'),
    ({'grid': {'outer.lr': [1.0, -1.0]}}, 'in the arm outer.lr=-1.0'),
    ({'grid': {'outer.lr': []}}, '0 runs'),
    ({'grid': {'seed': [1]}}, 'use seeds'),
    ({'seeds': range(10**9)}, 'from 1 to 10,000'),
    ({'grid': {'steps': [1]}, 'arms': {'a': {'steps': 2}}}, 'and in the grid'),
  ],
)
def test_bad_sweeps_are_refused_before_any_run(tmp_path, arguments, cause):
  with pytest.raises(UserError, match=cause):
    sweep(tmp_path / 'sweep', **arguments)
  assert not (tmp_path / 'sweep').exists()


def command(folder, *words):
  return main.main(
    ['', 'sweep', '--config=tiny', f'--workdir={folder}', *words]
  )


@pytest.mark.parametrize(
  ('word', 'cause'),
  [
    ('--grid=sync.period', 'no values'),
    ('--grid=sync.period=2,x', 'type int'),
    ('--grid=lora.targets="a,b', '--arms'),
    ('--grid=sync.peroid=2', 'sync.period'),
    ('--arms=missing.py', 'get_arms'),
    ('--config.launch.runtime=ray', 'virtual'),
    ('--config.steps=x', '--config.steps'),
  ],
)
def test_bad_flags(tmp_path, capsys, word, cause):
  assert command(tmp_path, word) == 2
  assert cause in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.untimed
def test_the_command_with_processes(tmp_path):
  arms = tmp_path / 'arms.py'
  arms.write_text(
    "def get_arms():\n  return {'a': {'sync.merge': 'isotropic'}}"
  )
  words = (
    f'--arms={arms}',
    '--grid=outer.lr=1',
    '--grid=outer.lr=1.4',
    '--jobs=2',
  )
  assert command(tmp_path, *words, '--config.metrics.final_eval_tokens=64') == 0
  with (tmp_path / 'results.csv').open() as file:
    found = [x['arm'] for x in csv.DictReader(file) if x['eval_loss']]
  assert found == ['data parallelism', 'a, outer.lr=1.0', 'a, outer.lr=1.4']


def _signaled(number):
  """Like a run, it notes a signal, and raises KeyboardInterrupt once it has saved."""
  reasons = []
  with (
    process.interrupted_by_sigterm(),
    process.catching_signals(reasons.append, process.unclaimed()),
  ):
    os.kill(os.getpid(), number)
  if reasons:
    raise KeyboardInterrupt
  return 'finished'


@pytest.mark.slow
@pytest.mark.untimed
def test_sigterm_to_one_job_fails_only_its_run():
  found = {
    x: y for x, *y in running.attempts(_signaled, [signal.SIGTERM, 0], 2)
  }
  assert (
    found[0] == ['finished', ''] and 'was killed' in found[signal.SIGTERM][1]
  )


@pytest.mark.integration
def test_a_run_whose_evaluation_failed_is_tried_again(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  config = trial.configured({'steps': 4})
  for task, status in (
    (tasks.UnreadableHeldOut(), 'failed'),
    (tasks.Line(), 'ok'),
  ):
    (row,) = diloco_jax.sweep(config, 'sweep', task=task, baseline=False)
    assert row['status'] == status
  assert row['eval_loss'] > 0
