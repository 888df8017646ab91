"""A virtual run resumes only with the loss and the optimizers that it began with."""

import json
import os
import random
import shutil
import signal
import subprocess
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax.errors import UserError
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.assembly import user_objects
from diloco_jax.runs.directory import program_record
from diloco_jax.version import SOURCE
from tests.comparisons import regression

pytestmark = pytest.mark.integration
SMALL = {'islands': 2, 'steps': 16, 'sync.period': 2, 'sync.fragments': 1}
BATCH = regression.batch_of(0)


@pytest.fixture(autouse=True)
def as_in_a_terminal():
  """A shell's background job ignores SIGINT."""
  before = signal.signal(signal.SIGINT, signal.default_int_handler)
  yield
  signal.signal(signal.SIGINT, before)


class Task(regression.Task):
  """Adds a term to the loss, and can interrupt its run."""

  def __init__(self, term=lambda params: 0.0, stop=None):
    self.term, self.stop = term, stop

  def loss(self, params, state, batch, key, train):
    loss, rest = super().loss(params, state, batch, key, train)
    return loss + self.term(params), rest

  def batches(self, split, lease):
    for k, batch in enumerate(super().batches(split, lease)):
      if k == 8 and self.stop:
        stop, self.stop = self.stop, None
        stop()
      yield batch


def interrupt():
  signal.raise_signal(signal.SIGINT)


def train(task, workdir, rate=1.0):
  config = regression.config_of(SMALL)
  outer = optax.sgd(rate)
  return diloco_jax.run(task, config, 'virtual', workdir, outer_optimizer=outer)


@pytest.mark.parametrize('remedy', ['restore', 'delete'])
def test_an_edit_is_refused_until_a_remedy_is_followed(tmp_path, remedy):
  with pytest.raises(KeyboardInterrupt):
    train(Task(stop=interrupt), tmp_path)
  with pytest.raises(UserError, match=r'for outer\.rule and the loss') as error:
    train(Task(lambda x: x['v'].sum()), tmp_path, 0.5)
  if remedy == 'delete':
    os.remove(error.value.problems[0].fix.rpartition('delete ')[2])
  result = train(Task(), tmp_path, 1.0 if remedy == 'restore' else 0.5)
  assert (result.summary['status'], result.summary['resumes']) == ('ok', 1)


def test_an_edit_of_a_loss_for_one_worker_is_refused(tmp_path):
  class FixedRows(Task):
    joins_batches = False

    def loss(self, params, state, batch, key, train):
      batch = jax.tree.map(lambda x, y: x.reshape(y.shape), batch, BATCH)
      return super().loss(params, state, batch, key, train)

  config = regression.config_of({'preset': 'data_parallel', 'steps': 16})
  task = FixedRows(stop=lambda: signal.raise_signal(signal.SIGTERM))
  with pytest.raises(KeyboardInterrupt):
    diloco_jax.run(task, config, 'virtual', tmp_path)
  edited = FixedRows(lambda x: x['v'].sum())
  with pytest.raises(UserError, match='other code for the loss'):
    diloco_jax.run(edited, config, 'virtual', tmp_path)


def test_a_run_without_a_checkpoint_starts_again_with_the_new_code(tmp_path):
  whole, killed = tmp_path / 'whole', tmp_path / 'killed'
  train(Task(stop=lambda: shutil.copytree(whole, killed)), whole)
  assert RunDir(killed).programs.exists()
  regression.assert_same(
    train(Task(), killed, 0.5).params, train(Task(), None, 0.5).params
  )


def test_recording_reads_no_batch(tmp_path):
  class Drawing(Task):
    def __init__(self):
      super().__init__()
      self.rng = np.random.default_rng(0)

    def batches(self, split, lease):
      return super().batches(split, lease and lease._replace(lane=self.draw()))

    def draw(self):
      return self.rng.integers(1000)

  regression.assert_same(
    train(Drawing(), tmp_path).params, train(Drawing(), None).params
  )


def test_a_sweep_starts_afresh_after_an_edit_of_the_gradient(tmp_path):
  def sweep(task):
    config = regression.config_of(SMALL)
    (row,) = diloco_jax.sweep(config, tmp_path, task=task, baseline=False)
    return row['status'], row['resumes']

  with pytest.raises(KeyboardInterrupt):
    sweep(Task(lambda x: x['v'].sum(), interrupt))
  assert sweep(Task(lambda x: jax.lax.stop_gradient(x['v']).sum())) == ('ok', 0)


def resolved(task, **objects):
  config = regression.config_of(SMALL)
  task, run = user_objects.resolve(task, config, objects, None)
  return run, task


def edited(folder, before, after):
  RunDir(folder).programs.parent.mkdir(parents=True, exist_ok=True)
  program_record.write(*before(), folder, BATCH)
  assert json.loads(RunDir(folder).programs.read_text())['parts']
  return program_record.edited(*after(), folder)


def with_term(term):
  return lambda: resolved(Task(term))


def with_inner(tx):
  return lambda: resolved(Task(), **{'inner.optimizer': lambda options: tx})


def with_method(inner, outer):
  def make(setup):
    optimizers = optax.sgd(inner), optax.sgd(outer)
    return diloco_jax.methods.Method(*optimizers, setup.period)

  return lambda: resolved(Task(), method=make)


def with_members(**members):
  return lambda: resolved(type('Own', (Task,), members)())


def constant(last):
  values = np.append(np.ones(10_000, np.float32), np.float32(last))
  return with_term(lambda x: (x['v'][0] * values).sum())


def element(index):
  return with_term(lambda x: x['v'][index])


def typed_key(seed):
  key = jax.random.key(seed)
  return with_term(lambda x: x['v'] @ jax.random.normal(key, (4,)))


def callback():
  def term(params):
    jax.debug.callback(lambda _: None, params['v'])
    return jax.pure_callback(lambda: np.float32(1), jnp.float32(0))

  return with_term(term)


def constrained(scale):
  def term(params):
    spec = jax.sharding.PartitionSpec('data')
    return scale * jax.lax.with_sharding_constraint(params['v'], spec).sum()

  return lambda: resolved(type('Own', (Task,), {'places_itself': True})(term))


def with_metric(self, *arguments):
  loss, (state, metrics) = Task.loss(self, *arguments)
  return loss, (state, metrics | {'twice': 2 * loss})


def other_init(self, key):
  return jax.tree.map(jnp.cos, Task.init(self, key))


CLIP, SCALE = optax.clip(1.0), optax.scale(-0.1)
INJECTED = optax.inject_hyperparams(optax.sgd)
LOSS, INNER = ['the loss'], ['inner.optimizer']
CASES = {
  'constant': (constant(1), constant(2), LOSS),
  'key': (typed_key(0), typed_key(1), LOSS),
  'mesh': (constrained(1.0), constrained(2.0), LOSS),
  'operands': (
    with_term(lambda x: x['v'][0] - x['v'][1]),
    with_term(lambda x: x['v'][1] - x['v'][0]),
    LOSS,
  ),
  'index': (element(0), element(1), LOSS),
  'order': (
    with_inner(optax.chain(CLIP, SCALE)),
    with_inner(optax.chain(SCALE, CLIP)),
    INNER,
  ),
  'injected': (with_inner(INJECTED(0.1)), with_inner(INJECTED(0.2)), INNER),
  "task's optimizer": (
    with_members(inner_optimizer=lambda *_: optax.sgd(0.1)),
    with_members(inner_optimizer=lambda *_: optax.sgd(0.2)),
    INNER,
  ),
  'method inner': (with_method(0.1, 1.0), with_method(0.2, 1.0), INNER),
  'method outer': (
    with_method(0.1, 1.0),
    with_method(0.1, 0.5),
    ['outer.rule'],
  ),
  'same constant': (constant(1), constant(1), []),
  'same key': (typed_key(0), typed_key(0), []),
  'same callback': (callback(), callback(), []),
  'same method': (with_method(0.1, 1.0), with_method(0.1, 1.0), []),
  'random trace': (*[with_term(lambda x: random.random())] * 2, []),
  'init': (with_members(), with_members(init=other_init), []),
  'metric': (with_members(), with_members(loss=with_metric), []),
  'untraceable': (with_members(), with_term(lambda x: float(x['v'][0])), []),
}


@pytest.mark.parametrize('case', CASES)
def test_exactly_the_edited_parts_are_found(tmp_path, case):
  before, after, expected = CASES[case]
  assert edited(tmp_path, before, after) == expected


@pytest.mark.parametrize('name', ['optax', 'the devices', 'the mesh'])
def test_nothing_is_compared_in_another_environment(tmp_path, name):
  assert edited(tmp_path, typed_key(0), typed_key(1)) == LOSS
  path = RunDir(tmp_path).programs
  record = json.loads(path.read_text())
  record['environment'][name] += '0'
  path.write_text(json.dumps(record))
  assert not program_record.edited(*typed_key(1)(), tmp_path)


def in_hash_order():
  terms = {'a': jnp.sin, 'b': jnp.cos, 'c': jnp.square, 'd': jnp.tanh}

  def term(params):
    jax.debug.callback(lambda _: None, params['v'])
    return sum(terms[x](params['v']).sum() for x in set(terms))

  noisy = optax.chain(optax.add_noise(0.1, 0.5, jax.random.key(0)), SCALE)
  return resolved(Task(term), **{'inner.optimizer': lambda options: noisy})


@pytest.mark.slow
@pytest.mark.untimed
def test_another_process_with_another_hash_order_finds_no_edit(tmp_path):
  path = RunDir(tmp_path).programs
  path.parent.mkdir(parents=True)
  code = (
    f'import pathlib; from {__name__} import *\n'
    f'folder = pathlib.Path({str(tmp_path)!r})\n'
    'assert not program_record.edited(*in_hash_order(), folder)\n'
    'program_record.write(*in_hash_order(), folder, BATCH)'
  )
  records = []
  for seed in '12':
    variables = os.environ | {'PYTHONHASHSEED': seed}
    command = [sys.executable, '-c', code]
    subprocess.run(command, check=True, cwd=SOURCE, env=variables)
    records.append(json.loads(path.read_text()))
  first, second = records
  assert first['environment'] == second['environment']
  assert first['parts']['the loss'] != second['parts']['the loss']
  assert first['parts'][INNER[0]] == second['parts'][INNER[0]]
