"""The table, the figures and the page of a tuned comparison."""

import csv
import functools
import html
import json
import pkgutil
import re
import shutil
import sys

import markupsafe
import numpy as np
import pytest

import diloco_jax
from diloco_jax import methods
from diloco_jax.sweeps import design
from diloco_jax.sweeps import figures
from diloco_jax.sweeps import paper
from diloco_jax.sweeps import sweep
from diloco_jax.sweeps import tuned
from diloco_jax.sweeps import winners
from tests.sweeps import sweep_test
from tests.training import optimizer_state_test as line

pytestmark = pytest.mark.integration

NAME = r'=a_b 5% & c|d $x^$ <i> \e'
ARMS = {
  'ring': {'preset': 'data_parallel'},
  'slow ring': {'preset': 'data_parallel', 'inner.lr': 0.01, 'steps': 12},
  'mine': {'outer.lr': 1.0},
}


@pytest.fixture(scope='module', name='trained')
def _trained(tmp_path_factory):
  """Returns the directory of a sweep with two seeds, and its runs by arm."""
  folder = tmp_path_factory.mktemp('trained')
  config = line.settings(24, **{'inner.lr': 0.1, 'inner.warmup_steps': 1})
  config.metrics.eval_every_steps = 6
  rows = diloco_jax.sweep(
    config,
    folder,
    arms=ARMS,
    seeds=(1, 2),
    baseline=False,
    task=sweep_test.Line,
  )
  runs = {}
  for x in rows:
    name = x['workdir'].removeprefix('runs/')
    run = design.Run(x['arm'], x['seed'], ARMS[x['arm']], config, name)
    runs.setdefault(x['arm'], []).append(run)
  config.launch.runtime = 'virtual'
  return folder, runs


def arm(name, runs=(), **changes):
  trials = [
    tuned.Trial({'outer.lr': 0.5}, 0, False, tuned.OK, 2.0, 'a'),
    tuned.Trial({'outer.lr': 1.0}, 0, False, tuned.OK, 1.0, 'b'),
    tuned.Trial({'outer.lr': 2.0}, 0, False, tuned.DIVERGED, None, 'c'),
    tuned.Trial({'outer.lr': 1.0}, 7, True, tuned.OK, 1.1, 'd'),
  ]
  best = {'outer.lr': 1.0}
  made = tuned.Arm(
    name, {}, [*best], best, True, trials, False, '', runs, 'equal', 'equal'
  )
  return made._replace(**changes)


def untuned(name, runs):
  return arm(name, runs, searched=(), best={}, trials=(), is_bracketed=False)


def compare(arms, **changes):
  made = tuned.Comparison(
    arms,
    {'equal': {}},
    tuned.Goal(),
    8,
    {},
    frozenset(),
    {'steps': 24},
    'a<b',
    {},
  )
  return made._replace(**changes)


@pytest.fixture(name='write')
def _write(trained, tmp_path, monkeypatch):
  monkeypatch.setattr(
    figures, 'SUFFIXES', ('.svg',)
  )  # The others take seconds.
  shutil.copytree(trained[0] / 'runs', tmp_path / 'runs')
  return lambda arms, **changes: paper.write(compare(arms, **changes), tmp_path)


def read_csv(path):
  with path.open() as file:
    return list(csv.DictReader(file))


def stored(folder, runs, key):
  files = (folder / 'runs' / x.folder / 'summary.json' for x in runs)
  return np.array([json.loads(x.read_text())[key] for x in files])


def evaluated(folder, run):
  """Returns the times and the losses in a run's own file of evaluations."""
  (path,) = (folder / 'runs' / run.folder).rglob('evaluator*.jsonl')
  rows = [json.loads(x) for x in path.read_text().splitlines()]
  return np.array([(x['t_s'], x['eval_loss']) for x in rows]).T


def test_the_numbers_are_those_of_the_runs_own_files(trained, write, tmp_path):
  folder, runs = trained
  arms = [arm(k, x) for k, x in runs.items()]
  rows, text = write(arms, goal=tuned.Goal(target=7.0))
  reference = stored(folder, runs['ring'], 'eval_loss').mean()
  table = read_csv(tmp_path / 'table.csv')
  for row, written, own in zip(rows, table, runs.values(), strict=True):
    losses = stored(folder, own, 'eval_loss')
    error = losses.std(ddof=1) / np.sqrt(2)
    expected = {
      'mean': losses.mean(),
      'standard_error': error,
      'gap': losses.mean() / reference - 1,
      'wall_s': stored(folder, own, 'wall_s').mean(),
      'trials': 3,
    }
    assert {k: row[k] for k in expected} == pytest.approx(expected)
    assert {k: float(written[k]) for k in expected} == pytest.approx(expected)
    (shown,) = re.findall(rf'^{row["arm"]} +(\S+) ± (\S+)', text, re.MULTILINE)
    assert [*map(float, shown)] == pytest.approx(
      [losses.mean(), error], abs=0.005
    )
    assert (row['best'], row['baseline']) == ({'outer.lr': 1.0}, 'ring')
  ring, slow, mine = rows
  assert mine['bytes_up'] == stored(folder, runs['mine'], 'bytes_up').mean()
  # In each of 24 steps, a ring of two sends twice the model's five float32 values.
  assert ring['bytes_up'] == 24 * 2 * 20 and ' 0.00096 ' in text
  for row in ring, mine:
    curves = [evaluated(folder, x) for x in runs[row['arm']]]
    times = [np.interp(-7.0, -losses, seconds) for seconds, losses in curves]
    assert row['time_to_target_s'] == pytest.approx(np.mean(times))
  assert slow['time_to_target_s'] is None and 'not reached' in text
  assert 'chosen on the reported data' in text and 'validation loss' in text
  assert (
    'held-out loss' not in text + (tmp_path / 'loss_by_time.svg').read_text()
  )
  assert re.findall('(.*) has merged (.*) times', text) == [
    ('slow ring', '0.50')
  ]
  assert len(read_csv(tmp_path / 'trials.csv')) == 12
  assert len(read_csv(tmp_path / 'results.csv')) == 6


def test_each_scenario_has_its_own_baseline_and_target(trained, write):
  folder, runs = trained
  arms = [
    arm(name, runs[own][:1], has_validation=True, scenario=scenario)
    for scenario, baseline in (('equal', 'ring'), ('slow', 'slow ring'))
    for name, own in (('a', baseline), ('b', 'mine'))
  ]
  rows, text = write(arms, scenarios={'equal': {}, 'slow': {}})
  assert rows[1]['gap'] > 0 > rows[3]['gap']
  worst = [evaluated(folder, runs[x][0])[1][-1] for x in ('mine', 'slow ring')]
  assert [x['target_loss'] for x in rows[::2]] == worst
  assert all(
    x['time_to_target_s'] and x['standard_error'] is None for x in rows
  )
  assert '±' not in text and 'validation loss' not in text
  assert 'whose winners all others keep' in text


def test_a_goal_to_maximize_chooses_the_highest_baseline(trained, write):
  arms = [untuned(k, x) for k, x in trained[1].items()]
  rows, text = write(arms, goal=tuned.Goal(maximize=True))
  assert {x['baseline'] for x in rows} == {'slow ring'}
  assert 'higher is better' in text and 'arm: slow ring (not tuned).' in text
  rows, text = write(arms, goal=tuned.Goal('merges'))
  assert (
    rows[2]['mean'] == stored(trained[0], trained[1]['mine'], 'merges').mean()
  )


@pytest.mark.parametrize('status', ['diverged', 'failed'])
def test_a_seed_without_a_result_never_vanishes(
  trained, write, tmp_path, status
):
  runs = trained[1]
  lost = runs['ring'][1].folder
  arms = [
    arm('ring', runs['ring']),
    arm('mine', runs['mine']),
    arm('broken', error='a bug', best={}, is_bracketed=False),
  ]
  diverged = frozenset([lost] if status == 'diverged' else [])
  (ring, mine, broken), text = write(
    arms, errors={lost: 'why'}, diverged=diverged
  )
  assert (ring['status'], ring['error']) == (status, 'seed 2: why')
  assert ring['mean'] is ring['wall_s'] is ring['time_to_target_s'] is None
  assert mine['gap'] is None and 'no data-parallel arm has a result' in text
  assert (broken['status'], broken['error']) == ('failed', 'a bug')
  assert 'broken failed: a bug' in text and 'seed 2: why' in text
  shown = '1 of 2 seeds diverged' if diverged else 'failed'
  assert f'ring: {shown}' in (tmp_path / 'loss_by_time.svg').read_text()
  assert re.search(f'ring +{shown}', text)
  assert [*sweep.load_arms(tmp_path / winners.FILE)] == ['ring', 'mine']


def test_the_winners_name_a_function_of_the_file_of_arms(tmp_path, monkeypatch):
  monkeypatch.setattr(sys, 'path', [*sys.path])
  (tmp_path / 'own_arms.py').write_text(
    "def mine(setup): return 7\ndef get_arms(): return {'a': {'method': mine}}\n"
  )
  given = sweep.load_arms(tmp_path / 'own_arms.py')
  sys.path.remove(str(tmp_path))
  (folder := tmp_path / 'paper').mkdir()
  winners.write([arm('a', settings=given['a'])], folder)
  path = sweep.load_arms(folder / winners.FILE)['a']['method']
  assert pkgutil.resolve_name(path)(None) == 7


def test_a_comparison_without_any_result_shows_its_errors(write):
  (row,), text = write([arm('broken', error='a bug', best={})])
  assert row['mean'] is None and 'broken failed: a bug' in text


def test_names_stay_text_and_keep_their_marks(
  trained, write, tmp_path, monkeypatch
):
  monkeypatch.undo()
  arms = [
    arm(NAME, trained[1]['mine'], is_bracketed=False),
    untuned('_plain', trained[1]['ring']),
  ]
  rows, text = write(arms)
  assert [x['bracketed'] for x in rows] == [False, None]
  marked = f'{NAME} (not bracketed)'
  assert marked in text and '_plain (not tuned)' in text
  expected = {
    'table.md': r'| =a\_b 5% \& c\|d \$x^\$ \<i\> \\e (not bracketed) |',
    'table.tex': r'=a\_b 5\% \& c\textbar{}d \$x\textasciicircum{}\$ \textless{}i'
    r'\textgreater{} \textbackslash{}e (not bracketed) &',
    'tune.html': f'<td>{markupsafe.escape(marked)}</td>',
    'loss_by_time.svg': html.escape(marked),
    'tuning.svg': '(not bracketed)',
    winners.FILE: f'{NAME!r}: {{  # It is not bracketed.',
  }
  for name, part in expected.items():
    assert part in (tmp_path / name).read_text(), name
  assert '_plain (not tuned)' in (tmp_path / 'loss_by_time.svg').read_text()
  for name in 'table', 'trials', 'results', 'curves':
    assert read_csv(tmp_path / f'{name}.csv')[0]['arm'] == f"'{NAME}"
  for name in 'loss_by_time', 'tuning':
    assert (tmp_path / f'{name}.png').read_bytes().startswith(b'\x89PNG')
    assert b'/CIDFontType2' in (tmp_path / f'{name}.pdf').read_bytes()
  page = (tmp_path / 'tune.html').read_text()
  assert '<i>' not in page and page.count('<svg') == 2
  assert 'a&lt;b' in page and diloco_jax.__version__ in page
  links = re.findall('<a href="(.*?)"', page)
  assert len(links) == 8 and all((tmp_path / x).is_dir() for x in links[:4])


def damped(setup, lr=0.1):
  return methods.METHODS['diloco'](setup, lr=lr)


def test_the_file_of_winners_names_functions(tmp_path):
  given = {
    f'{__name__}:damped': damped,
    'fedbuff': methods.METHODS['fedbuff'],
    'MODULE:FUNCTION': functools.partial(damped, lr=1.0),
  }
  arms = [arm(k, settings={'method': x}) for k, x in given.items()]
  winners.write(arms, tmp_path)
  loaded = sweep.load_arms(tmp_path / winners.FILE)
  assert loaded == {x: {'method': x, 'outer.lr': 1.0} for x in given}
  assert (tmp_path / winners.FILE).read_text().count('cannot import') == 1


def test_a_sweep_writes_the_same_formats_and_counts_bytes_once(trained):
  folder, _ = trained
  assert '| 0.00096 | computed |' in (folder / 'sweep_table.md').read_text()
  assert '& 0.00096 & computed &' in (folder / 'sweep_table.tex').read_text()
  assert (folder / 'loss_by_tokens.pdf').read_bytes().startswith(b'%PDF')
