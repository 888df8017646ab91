"""The pages of the studies of methods follow from their data."""

import collections
import math

import pytest

from diloco_jax.methods import common
from experiments import results
from experiments.methods import __main__ as command
from experiments.studies.links import report as links
from experiments.studies.methods import report
from experiments.studies.methods import run
from experiments.studies.traces import report as traces


@pytest.fixture(autouse=True)
def nothing_is_trained(monkeypatch):
  monkeypatch.delattr(run, '_trainer')


def table(page):
  """Returns the rows of a page's one table."""
  lines = (run.HERE.parent / page).read_text('utf-8').splitlines()
  _, _, *rows = (x for x in lines if x.startswith('|'))
  return rows


@pytest.mark.parametrize(
  ('study', 'page', 'count'),
  [
    (report, 'methods/README.md', 15),
    (links, 'links/README.md', 3),
    (traces, 'traces/README.md', 10),
  ],
)
def test_the_page_has_the_rows_of_its_data(study, page, count):
  assert set(table(page)) <= set(study.rows())
  assert len(set(table(page))) == count


def test_the_figure_of_links_draws_only_baselines_with_their_islands():
  arms = {x: {} for x in links.STYLES}
  assert links.paired(arms) == arms
  del arms['islands_adamw']
  assert list(links.paired(arms)) == ['parallel_muon', 'islands_muon']


def test_all_methods_had_as_many_trials_and_default_to_their_best():
  tuning = [
    x['arm']
    for x in results.read(run.HERE)
    if x['seed'] not in run.SEEDS and x['arm'] != run.RECIPE
  ]
  repeats = run.CANDIDATES * len(run.CONFIRMATION_SEEDS)
  assert collections.Counter(tuning) == dict.fromkeys(
    command.METHODS, run.TRIALS + repeats
  )
  for name, make in command.METHODS.items():
    defaults = common.hyperparameters(make)
    assert defaults.pop('as_published', True)
    assert defaults == run.tuned(name, results.PUBLISHED_TEXT)


def test_decoupled_muloco_matches_the_pretraining_configs():
  method, recipe = (
    [x['eval_loss'] for x in run.reported(arm, results.PUBLISHED_TEXT)]
    for arm in (run.MULOCO, run.RECIPE)
  )
  assert method == pytest.approx(recipe, rel=0.01)


def test_the_search_finds_a_minimum():
  def loss(x):
    return math.log(x['lr'] / 0.25) ** 2 + math.log((1 - x['b1']) / 0.1) ** 2

  assert run.search(loss, {'lr': 1.0, 'b1': 0.8}) == {'lr': 0.25, 'b1': 0.9}


def test_a_lucky_trial_does_not_win():
  def loss(seed, x):
    is_lucky = (seed, x['lr']) == (run.TUNING_SEED, 2.0)
    return -0.5 if is_lucky else abs(math.log2(x['lr']))

  start = {'lr': 1.0}
  assert run.search(lambda x: loss(run.TUNING_SEED, x), start) == {'lr': 2.0}
  assert run.confirmed(loss, start) == start


def test_results_of_another_text_are_not_taken_for_ones_own(
  monkeypatch, capsys
):
  monkeypatch.setattr(results, 'text', lambda: 'another')
  assert len(report.published()['DiLoCo']) == 3
  assert 'do not compare' in capsys.readouterr().err
  with pytest.raises(NameError, match='_trainer'):  # It wants to train.
    run.reported('diloco')


def test_a_study_without_data_reports_this_machines_text(tmp_path):
  assert results.reported_text(tmp_path) == results.text()
