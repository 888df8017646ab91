"""Each figure in the README's table of results follows from its data file."""

import csv
import json
import pathlib
import re

import numpy as np
import pytest

ROOT = pathlib.Path(__file__).parents[1]
NUMBER = re.compile(r'(?<![\w.])\d+(?:\.\d+)?')


def read(name, **wanted):
  """Returns the rows of a data file that have these values."""
  lines = (ROOT / 'experiments' / name).read_text('utf-8').splitlines()
  if name.endswith('.csv'):
    rows = csv.DictReader(lines)
  else:
    rows = map(json.loads, lines)
  return [x for x in rows if wanted.items() <= x.items()]


def column(rows, key):
  return np.array([x[key] for x in rows], float)


def mean(rows, key):
  return column(rows, key).mean(axis=0)


def gap(rows, baseline):
  """Returns the mean excess of the held-out loss in percent, paired by seed."""
  losses = {x['seed']: float(x['eval_loss']) for x in baseline}
  ratios = column(rows, 'eval_loss') / [losses[x['seed']] for x in rows]
  return 100 * (ratios.mean() - 1)


# Each function returns the seeds of a row, and the numbers in its result.


def pretraining_runs():
  islands, baseline = (
    [
      x | x['settings']
      for x in read('studies/pretraining/results.jsonl', arm=y)
    ]
    for y in ('recipe', 'baseline')
  )
  islands = [x for x in islands if (x['islands'], x['sync.period']) == (16, 24)]
  return islands, baseline


def many_islands():
  baseline, four, sixteen = (
    read('studies/scaling/islands.jsonl', islands=x) for x in (0, 4, 16)
  )
  return len(sixteen), [gap(four, baseline), gap(sixteen, baseline), 16]


def storm():
  rows = read('chaos/storms.jsonl', arm='storm')
  faults = np.mean([sum(x['chaos']['injected'].values()) for x in rows])
  return len(rows), [
    faults,
    mean(rows, 'train_s') / 60,
    100 * mean(rows, 'goodput'),
    mean(rows, 'eval_loss'),
    mean(read('chaos/storms.jsonl', arm='reference'), 'eval_loss'),
  ]


FIGURES = {
  'studies/parity/README.md': many_islands,
  'chaos/README.md': storm,
}


def table():
  """Returns the page that each row links to, and the row's other cells."""
  text = (ROOT / 'README.md').read_text('utf-8').partition('\n## Results')[2]
  text = text.partition('\n## ')[0]
  _, *rows = re.findall(r'^\| (.*?) \| (.*) \|$', text, re.M)
  return [
    (re.search(r'\(experiments/([^)#]+)', name)[1], cells.split(' | '))
    for name, cells in rows
  ]


def test_every_row_is_checked():
  assert [page for page, _ in table()] == list(FIGURES)


@pytest.mark.parametrize('page', FIGURES)
def test_a_row_agrees_with_its_data(page):
  parameters, seeds, simulated, result = dict(table())[page]
  count, values = FIGURES[page]()
  assert re.fullmatch(r'[\d.]+ [MB]', parameters)
  assert simulated
  assert int(seeds) == count
  printed = NUMBER.findall(result)
  assert printed == [
    f'{value:.{len(text.partition(".")[2])}f}'
    for text, value in zip(printed, values, strict=True)
  ]


def test_the_speeds_on_a_gpu_agree_with_their_rows():
  text = (ROOT / 'README.md').read_text('utf-8')
  for size in '178m', '1b':
    for job in f'step-{size}-adamw', f'torch_step-{size}-adamw':
      (row,) = read('benchmarks/gpu/results.jsonl', job=job)
      assert f'{row["tokens_per_s"]:,.0f}' in text


def test_a_comparison_agrees_with_the_verdict_of_its_page():
  page = 'studies/parity/README.md'
  text = (ROOT / 'experiments' / page).read_text('utf-8')
  verdict = re.search(r'\*\*Verdict.*', text)[0]
  assert {*NUMBER.findall(dict(table())[page][-1])} <= {
    *NUMBER.findall(verdict)
  }


@pytest.mark.parametrize('page', ['.', 'experiments/studies/links'])
def test_the_crossing_point_agrees_with_its_data(page):
  def loss(arm, link):
    rows = read('studies/links/results.jsonl', arm=arm, link=link)
    assert len(rows) == 3
    return mean(rows, 'eval_loss')

  gaps = {
    x: loss('islands_muon', x) - loss('parallel_muon', x)
    for x in (1, 4, 16, 64)
  }
  assert [x < 0 for x in gaps.values()] == [False, False, False, True]
  crossing = 2 ** np.interp(0, [gaps[64], gaps[16]], np.log2([64, 16]))
  text = (ROOT / page / 'README.md').read_text('utf-8')
  assert f'takes longer than about {crossing:.0f} steps' in text


def gaps_to_data_parallelism():
  """Yields the runs of each row on that page, and those of its baseline."""
  parity = [x for x in read('studies/parity/results.jsonl') if x['seed']]
  yield (
    [x for x in parity if x['arm'].startswith(name)]
    for name in ('Muon, four islands', 'Data parallelism, Muon')
  )
  for islands in 1, 4, 16, 32:
    yield (
      read('studies/scaling/islands.jsonl', islands=x) for x in (islands, 0)
    )
  yield (
    read('studies/scaling/results.csv', arm=f'1 M, {x}')
    for x in ('Muon, four islands', 'data parallelism, Muon')
  )
  yield pretraining_runs()


def test_the_gaps_to_data_parallelism_agree_with_their_data():
  page = ROOT / 'experiments/studies/parity/README.md'
  rows = re.findall(r'^\|.*% \|$', page.read_text('utf-8'), re.M)
  for row, (own, baseline) in zip(
    rows, gaps_to_data_parallelism(), strict=True
  ):
    paired = [x for x in baseline if x['seed'] in {y['seed'] for y in own}]
    assert row.endswith(
      f'| {len(own)} | {mean(own, "eval_loss"):.4f} '
      f'| {mean(paired, "eval_loss"):.4f} | {gap(own, paired):+.1f}% |'
    )
