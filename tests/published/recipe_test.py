"""The configs of the published table train as its authors' code does."""

import itertools
import json
import pathlib

from flax import traverse_util
import jax
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.data.samples import Lease
from diloco_jax.errors import UserError
from diloco_jax.runs import assembly
from experiments.configs import published_178m
from experiments.studies.published import task as task_lib

EXPECTED = json.loads(
  pathlib.Path(__file__).with_name('authors_results.json').read_text()
)
VOCAB, WIDTH, MLP, ROW, ISLANDS, BATCH, SCHEDULE = 256, 32, 84, 33, 4, 4, 95
SMALL = {
  'model.vocab': VOCAB, 'model.width': WIDTH, 'model.depth': 2,
  'model.heads': 2, 'model.mlp_size': MLP, 'data.sequence': ROW,
  'data.batch': BATCH, 'islands': ISLANDS, 'inner.total_steps': SCHEDULE,
  'inner.warmup_steps': 9, 'inner.bf16': False, 'metrics.tensorboard': False,
}  # fmt: skip


def shrunk(row, settings=()):
  config = published_178m.get_config(row)
  config.steps = SCHEDULE if row == 'data_parallel' else 90
  config.update_from_flattened_dict(SMALL | dict(settings))
  return config


def write_tokens(folder, train, held_out):
  for name, x in zip(task_lib.FILES.values(), (train, held_out), strict=True):
    np.asarray(x, task_lib.DTYPE).tofile(folder / name)
  return {'data.path': str(folder)}


def authors_inputs():
  """Returns the weights and rows that the authors' trainer was given."""
  rng = np.random.RandomState(0)
  shapes = {'embed': (VOCAB, WIDTH), 'lm_head': (WIDTH, VOCAB)}
  gains = ['norm/scale']
  for layer in 'layers/0', 'layers/1':
    for name in 'query', 'key', 'value', 'output':
      shapes[f'{layer}/attention/{name}'] = WIDTH, WIDTH
    shapes[f'{layer}/mlp/gate'] = shapes[f'{layer}/mlp/up'] = WIDTH, MLP
    shapes[f'{layer}/mlp/down'] = MLP, WIDTH
    gains += [f'{layer}/attention_norm/scale', f'{layer}/mlp_norm/scale']
  weights = {
    k: np.float32(0.02 * rng.normal(size=x)) for k, x in shapes.items()
  }
  weights |= {k: np.ones(WIDTH, np.float32) for k in gains}
  # A token is drawn by Zipf's law, or follows from one of the two before it.
  odds = 1 / np.arange(1, VOCAB + 1)
  count = ISLANDS * SCHEDULE * BATCH + 32
  rows = rng.choice(VOCAB, (count, ROW), p=odds / odds.sum())
  successor = rng.permutation(VOCAB)
  kinds = rng.choice(3, rows.shape, p=[0.3, 0.4, 0.3])
  for t in range(2, ROW):
    options = rows[:, t], successor[rows[:, t - 1]], rows[:, t - 2]
    rows[:, t] = np.choose(kinds[:, t], options)
  return weights, rows[32:], rows[:32]


def in_order(rows, lease, *_):
  part = rows // lease.lanes
  return (lease.lane * part + k % part for k in itertools.count(lease.begin))


@pytest.mark.integration
@pytest.mark.parametrize('row', ['isoloco', 'data_parallel', 'diloco'])
@pytest.mark.parametrize('runtime', ['virtual', 'one_program'])
def test_a_row_agrees_with_the_authors_trainer(
  tmp_path, monkeypatch, runtime, row
):
  weights, *rows = authors_inputs()
  monkeypatch.setattr(task_lib, 'row_numbers', in_order)
  config = shrunk(row, write_tokens(tmp_path, *rows))
  config.launch.runtime = runtime
  params = traverse_util.unflatten_dict(weights, sep='/')
  result = diloco_jax.run(diloco_jax.make_task, config, runtime, params=params)
  expected = EXPECTED[row]
  assert result.summary['eval_loss'] == pytest.approx(
    expected['held_out'], abs=1e-4
  )
  # The numbers of a tensor are the norm of its change, and two projections of it.
  rng = np.random.RandomState(1)
  final = traverse_util.flatten_dict(result.params, sep='/')
  for name in sorted(weights):
    change = (np.float64(final[name]) - weights[name]).ravel()
    signs = rng.choice([-1.0, 1.0], (2, change.size))
    theirs = expected['tensors'][name]
    ours = [np.linalg.norm(change), *(signs @ change)]
    np.testing.assert_allclose(ours, theirs, rtol=0, atol=1e-3 * theirs[0])
  if runtime == 'virtual':
    islands = [x for k, x in result.history.items() if k.startswith('island')]
    losses = [[x['loss'] for x in own if 'loss' in x] for own in islands]
    np.testing.assert_allclose(
      np.mean(losses, axis=0), expected['losses'], rtol=0, atol=1e-4
    )


@pytest.mark.integration
@pytest.mark.parametrize('runtime', ['one_program', 'virtual'])
def test_the_merge_of_isoloco_is_an_exact_svd_at_width_384(runtime):
  def change(row):
    config = shrunk(row, {
      'model.width': 384, 'model.depth': 1, 'model.vocab': 384,
      'model.mlp_size': 400, 'steps': 8, 'sync.period': 8, 'outer.lr': 1.0,
      'outer.momentum': 0.0, 'metrics.final_eval_tokens': 64,
      'launch.runtime': runtime,
    })  # fmt: skip
    run = config_lib.resolve(config)
    first = assembly.initial_params(run, assembly.make_task(run))
    last = diloco_jax.run(diloco_jax.make_task, config, runtime).params
    return jax.tree.leaves(
      jax.tree.map(lambda x, y: np.float64(x) - y, last, first)
    )

  for mean, found in zip(change('diloco'), change('isoloco'), strict=True):
    expected = mean
    if mean.ndim == 2:
      u, values, vt = np.linalg.svd(mean, full_matrices=False)
      # Rounding decides the directions in which the mean has no extent.
      is_defined = values > 1e-4 * values[0]
      u, vt = u[:, is_defined], vt[is_defined]
      expected, found = values.mean() * u @ vt, u @ u.T @ found @ vt.T @ vt
    assert np.linalg.norm(found - expected) < 1e-3 * np.linalg.norm(expected)


def rows_read(config, lane, steps, begin=0):
  """Returns the first token of each row, which is its number."""
  task = task_lib.Task(config)
  batches = task.batches('train', Lease(lane, ISLANDS, begin, -1))
  return np.array([next(batches)['tokens'][:, 0] for _ in range(steps)])


@pytest.mark.parametrize('repeats', [True, False])
@pytest.mark.parametrize(
  ('row', 'steps_of_a_draw'), [('diloco', 30), ('data_parallel', 1)]
)
def test_each_worker_samples_its_own_part(
  tmp_path, row, steps_of_a_draw, repeats
):
  steps, part = 1500, 1500 * BATCH
  rows = np.arange(ISLANDS * part).repeat(2)
  own = {
    'model.vocab': 32_000,
    'data.sequence': 2,
    'task_args.repeats': repeats,
  }
  run = config_lib.resolve(
    shrunk(row, write_tokens(tmp_path, rows, rows) | own)
  )
  read = rows_read(run, 2, steps)
  assert set(read.ravel() // part) == {2}
  share = len(np.unique(read)) / part
  assert share == (pytest.approx(1 - 1 / np.e, abs=0.02) if repeats else 1)
  draws = read.reshape(-1, steps_of_a_draw * BATCH)
  assert all(len(set(x)) == len(x) for x in draws)
  np.testing.assert_array_equal(rows_read(run, 2, 40, 17 * BATCH), read[17:57])


def test_data_parallel_workers_shuffle_at_each_step(tmp_path):
  steps = 100
  rows = np.arange(ISLANDS * steps * BATCH).repeat(2)
  own = {'model.vocab': 32_000, 'data.sequence': 2}
  config = shrunk('data_parallel', write_tokens(tmp_path, rows, rows) | own)
  run = config_lib.resolve(config)
  job = assembly.with_workers(run, assembly.make_task(run))
  batches = job.batches('train', Lease(0, 1, 0, -1))
  read = np.array([next(batches)['tokens'][:, 0] for _ in range(steps)])
  assert (read // (steps * BATCH) == np.arange(ISLANDS).repeat(BATCH)).all()
  assert len(np.unique(read)) / read.size == pytest.approx(0.634, abs=0.025)


def test_all_matrices_start_with_one_deviation():
  own = {'model.width': 64, 'model.experts': 32}
  for settings in {}, own:
    run = config_lib.resolve(shrunk('diloco', settings))
    params, _ = jax.jit(task_lib.Task(run).init)(jax.random.key(0))
    leaves = jax.tree.leaves(params)
    for x in leaves:
      expected = (0, 0.02) if x.ndim > 1 else (1, 0)
      assert (x.mean(), x.std()) == pytest.approx(expected, abs=0.002)
    firsts = [float(x.ravel()[0]) for x in leaves if x.ndim > 1]
    assert len(set(firsts)) == len(firsts)


def test_unusable_tokens_are_refused(tmp_path):
  def first_batch(settings):
    return rows_read(config_lib.resolve(shrunk('diloco', settings)), 0, 1)

  with pytest.raises(UserError, match=r'train\.bin and val\.bin'):
    first_batch({'data.path': str(tmp_path)})
  with pytest.raises(UserError, match='3 rows'):
    first_batch(write_tokens(tmp_path, [0] * 100, [0] * 100))
  with pytest.raises(UserError, match='the largest token, 300'):
    first_batch(write_tokens(tmp_path, [300] * 1000, [0] * 100))
