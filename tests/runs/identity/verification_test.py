"""A stored run is returned, or resumed in virtual time, only for the same work."""

import dataclasses
import os
import random
import shutil
import signal
import subprocess
import sys
import types
from unittest import mock

import jax
from jax.experimental import pallas
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax.config.builtin import tiny
from diloco_jax.errors import UserError
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.assembly import user_objects
from diloco_jax.runs.identity import keeping
from diloco_jax.runs.identity import record
from diloco_jax.runs.identity import starting_model
from diloco_jax.runs.identity import verification
from diloco_jax.runs.identity.opening import Opening
from diloco_jax.runs.identity.streams import Streams
from diloco_jax.runs.identity.work import Work
from diloco_jax.tasks.language_model import LanguageModelTask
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
  with pytest.raises(UserError, match=r'loss, outer\.rule and the loss'):
    train(Task(lambda x: x['v'].sum()), tmp_path, 0.5)
  if remedy == 'delete':
    shutil.rmtree(RunDir(tmp_path).work)
  result = train(Task(), tmp_path, 1.0 if remedy == 'restore' else 0.5)
  assert (result.summary['status'], result.summary['resumes']) == ('ok', 1)


def test_an_edit_of_a_loss_for_one_worker_is_refused(tmp_path):
  class FixedRows(Task):
    joins_batches = False

    def loss(self, params, state, batch, key, train):
      if train:
        batch = jax.tree.map(lambda x, y: x.reshape(y.shape), batch, BATCH)
      return super().loss(params, state, batch, key, train)

  config = regression.config_of({'preset': 'data_parallel', 'steps': 16})
  task = FixedRows(stop=lambda: signal.raise_signal(signal.SIGTERM))
  with pytest.raises(KeyboardInterrupt):
    diloco_jax.run(task, config, 'virtual', tmp_path)
  edited = FixedRows(lambda x: x['v'].sum())
  with pytest.raises(UserError, match='held-out loss and the loss'):
    diloco_jax.run(edited, config, 'virtual', tmp_path)


def test_a_run_without_a_checkpoint_starts_again_with_the_new_code(tmp_path):
  whole, killed = tmp_path / 'whole', tmp_path / 'killed'
  train(Task(stop=lambda: shutil.copytree(whole, killed)), whole)
  assert RunDir(killed).work.exists()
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


def write(folder, run, task):
  Opening(Work(run, task)).write(folder, None)
  Streams(folder, rolls_back=True).begin(-1, task, BATCH)


def edited(folder, before, after):
  write(folder, *before())
  verdict = verification.compare(Work(*after()), folder)
  return sorted({*verdict.changed} - {'the held-out loss'})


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


def printing(params):
  jax.debug.print('{}', params['v'])
  return 0.0


def scaled_gradient(scale):
  same = jax.custom_vjp(lambda x: x)
  same.defvjp(lambda x: (x, None), lambda _, g: (scale * g,))
  return with_term(lambda x: same(x['v']).sum())


def kernel(scale):
  def body(x, out):
    out[...] = scale * x[...]

  def term(params):
    x = jax.lax.stop_gradient(params['v'])
    like = jax.ShapeDtypeStruct(x.shape, x.dtype)
    return pallas.pallas_call(body, like, interpret=True)(x).sum()

  return with_term(term)


def jitted(last):
  values = np.append(np.ones(10_000, np.float32), np.float32(last))
  return with_term(jax.jit(lambda x: (x['v'][0] * values).sum()))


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
  'print': (with_term(lambda x: 0.0), with_term(printing), []),
  'gradient': (scaled_gradient(1.0), scaled_gradient(2.0), LOSS),
  'kernel': (kernel(1.0), kernel(2.0), LOSS),
  'same kernel': (kernel(1.0), kernel(1.0), []),
  'nested constant': (jitted(1.0), jitted(2.0), LOSS),
  'same nested constant': (jitted(1.0), jitted(1.0), []),
  'init': (with_members(), with_members(init=other_init), ["the task's init"]),
  'metric': (with_members(), with_members(loss=with_metric), LOSS),
  'frozen': (
    with_members(),
    with_members(is_frozen=lambda _, x: x == 'v'),
    LOSS,
  ),
}


@pytest.mark.parametrize('case', CASES)
def test_exactly_the_edited_parts_are_found(tmp_path, case):
  before, after, expected = CASES[case]
  assert edited(tmp_path, before, after) == expected


def test_other_libraries_may_trace_another_program(tmp_path):
  assert edited(tmp_path, typed_key(0), typed_key(1)) == LOSS
  (stage,) = record.read(tmp_path).stages
  record.write(tmp_path, record.Record([stage._replace(libraries='older')]))
  verdict = verification.compare(Work(*typed_key(1)()), tmp_path)
  assert not verdict.changed and 'other libraries' in verdict.doubts


def test_a_random_trace_is_refused(tmp_path):
  made = with_term(lambda x: random.random())
  write(tmp_path, *made())
  with pytest.raises(UserError, match=r'differs each time.*code_version'):
    keeping.require_same(Work(*made()), tmp_path, 16)


class Labelled(regression.Task):
  """One batch of island 1, or the held-out data, can have wrong labels."""

  def __init__(self, wrong=None, version=None):
    self.wrong, self.data_version, self.reads = wrong, version, 0

  def batches(self, split, lease):
    first = lease.begin // regression.ROWS if lease else 0
    for k, batch in enumerate(super().batches(split, lease), first):
      self.reads += split == 'train'
      where = (lease.lane, k) if lease else 'test'
      yield batch | {'y': batch['y'] + (where == self.wrong)}


class Shuffled(Labelled):
  def batches(self, split, lease):
    if split != 'train':
      return super().batches(split, lease)
    return (regression.batch_of(random.getrandbits(32)) for _ in range(10**6))


RUNTIMES = pytest.mark.parametrize('runtime', ['threads', 'one_program'])


def complete(task, workdir, runtime='one_program', **settings):
  config = regression.config_of(SMALL | {'preset': 'diloco'} | settings)
  config.sync.fragments = None
  return diloco_jax.run(task, config, runtime, workdir)


@RUNTIMES
def test_a_complete_run_is_returned_only_for_the_same_work(
  runtime, tmp_path, capsys
):
  first = complete(Labelled(), tmp_path, runtime)
  files = {x: x.read_bytes() for x in tmp_path.rglob('*.json')}
  for task, settings, cause in (
    (Labelled((1, 13)), {}, 'differs in the data'),
    (Labelled('test'), {}, 'differs in the held-out data'),
    (Labelled(), {'inner.lr': 0.5}, r'other settings: inner.lr \(0.02 there'),
    (Labelled(), {'steps': 8}, 'other settings: steps'),
  ):
    with pytest.raises(UserError, match=cause):
      complete(task, tmp_path, runtime, **settings)
  capsys.readouterr()
  # The run has never read this batch.
  again = complete(
    Labelled((1, 99)), tmp_path, runtime, **{'checkpoint.keep': 5}
  )
  regression.assert_same(again.params, first.params)
  assert 'comparison' not in ''.join(capsys.readouterr())
  assert files == {x: x.read_bytes() for x in files}


@RUNTIMES
def test_a_longer_run_resumes_with_other_data_and_says_so(
  runtime, tmp_path, capsys
):
  complete(Labelled(), tmp_path, runtime)
  edited = Labelled((0, 1))
  assert (
    complete(edited, tmp_path, runtime, steps=24).summary['global_step'] == 24
  )
  assert 'resumes with a change of the data' in ''.join(capsys.readouterr())
  complete(edited, tmp_path, runtime, steps=24)
  with pytest.raises(UserError, match='differs in the data'):
    complete(Labelled((1, 20)), tmp_path, runtime, steps=24)


def test_a_data_version_replaces_the_reading(tmp_path):
  complete(Labelled(version=1), tmp_path)
  complete(task := Labelled((1, 13), version=1), tmp_path)
  assert task.reads <= 2
  for version in 2, None:
    with pytest.raises(UserError, match='differs in data_version'):
      complete(Labelled(version=version), tmp_path)


def test_a_first_data_version_adopts_only_what_has_not_changed(tmp_path):
  complete(Labelled(), tmp_path / 'seeded')
  with pytest.raises(UserError, match='differs in the data'):
    complete(Labelled((1, 13), version=1), tmp_path / 'seeded')
  complete(Shuffled(), tmp_path / 'random')
  with pytest.raises(UserError, match=r'differs each time.*data_version'):
    complete(Shuffled(), tmp_path / 'random')
  complete(Shuffled(version=1), tmp_path / 'random')
  with pytest.raises(UserError, match='differs in data_version'):
    complete(Shuffled(version=2), tmp_path / 'random')


@RUNTIMES
def test_a_random_loader_is_compared_by_its_declared_key(runtime, tmp_path):
  def declared(key):
    task = Shuffled()
    task.describe_data = lambda: (key, 1000)
    return task

  for _ in range(2):
    complete(declared('first'), tmp_path, runtime)
  with pytest.raises(UserError, match='differs in the data'):
    complete(declared('second'), tmp_path, runtime)


def test_a_data_version_does_not_vouch_for_the_code(tmp_path):
  def versioned(**members):
    return with_members(data_version=1, **members)()

  def noisy(self, key):
    return jax.tree.map(lambda x: x + random.random(), Task.init(self, key))

  write(tmp_path, *versioned(init=noisy))
  verdict = verification.compare(Work(*versioned(init=noisy)), tmp_path)
  assert verdict.doubts.startswith("the task's init differs each time")
  write(tmp_path, *versioned())
  counted = versioned(batch_tokens=lambda *_: 1)
  assert verification.compare(Work(*counted), tmp_path).changed


def test_a_generator_that_all_islands_share_is_random(tmp_path):
  class Sharing(regression.Task):
    def __init__(self, config):
      self.rng = np.random.default_rng(0)

    def batches(self, split, lease):
      if split != 'train':
        return super().batches(split, lease)
      return (regression.batch_of(self.rng.integers(2**30)) for _ in range(99))

  complete(Sharing, tmp_path, **{'data.batch': 8})
  with pytest.raises(UserError, match='differs each time'):
    complete(Sharing, tmp_path, **{'data.batch': 8})


KEEP = {'checkpoint.keep_unverified': True}


def test_a_run_whose_data_is_missing_is_kept_only_on_request(tmp_path):
  first = complete(Labelled(), tmp_path)
  task = Labelled()
  task.batches = lambda split, lease: (tmp_path / 'missing').read_bytes()
  with pytest.raises(UserError, match=r'cannot be read .FileNot.*keep_unver'):
    complete(task, tmp_path)
  for answer in KEEP, {}:
    again = complete(task, tmp_path, **answer)
    regression.assert_same(again.params, first.params)
  complete(Labelled(), tmp_path)
  with pytest.raises(UserError, match='differs in the data'):
    complete(Labelled((1, 13)), tmp_path)


@RUNTIMES
def test_keeping_a_run_without_a_record_notices_later_edits(runtime, tmp_path):
  complete(Labelled(), tmp_path, runtime)
  shutil.rmtree(RunDir(tmp_path).work)
  files = sorted(tmp_path.rglob('*'))
  with pytest.raises(UserError, match=r'earlier release.*keep_unverified'):
    complete(Labelled(), tmp_path, runtime)
  assert sorted(tmp_path.rglob('*')) == files
  for answer in KEEP, {}:
    complete(Labelled(), tmp_path, runtime, **answer)
  with pytest.raises(UserError, match='differs in the data'):
    complete(Labelled((1, 13)), tmp_path, runtime, **KEEP)


def test_a_code_version_stands_for_a_callback_but_not_for_the_data(tmp_path):
  def call(task, version='', **settings):
    settings |= SMALL | {'checkpoint.code_version': version}
    callback = types.SimpleNamespace(on_evaluation=lambda *_: None)
    config = regression.config_of(settings | {'preset': 'diloco'})
    diloco_jax.run(task, config, 'one_program', tmp_path, callback=callback)

  call(Labelled())
  for version, answer in ('', {}), ('', KEEP), ('1', {}):
    with pytest.raises(UserError, match=r'cannot be verified.*code_version'):
      call(Labelled(), version, **answer)
  call(Labelled(), '1', **KEEP)
  call(Labelled(), '1')
  for task, version, cause in (
    (Labelled(), '2', 'checkpoint.code_version'),
    (Labelled((1, 13)), '1', 'the data'),
  ):
    with pytest.raises(UserError, match=f'differs in {cause}'):
      call(task, version, **KEEP)


@RUNTIMES
def test_an_extension_belongs_to_the_corrected_data(runtime, tmp_path):
  complete(Labelled((1, 13)), tmp_path, runtime)
  for _ in range(2):
    complete(Labelled(), tmp_path, runtime, steps=24)
  with pytest.raises(UserError, match='differs in the data'):
    complete(Labelled((1, 20)), tmp_path, runtime, steps=24)


def test_an_extension_with_the_same_code_names_no_change(tmp_path, capsys):
  for steps in 16, 24:
    complete(Labelled(), tmp_path, steps=steps, method='fedavg')
  assert 'resumes with a change' not in ''.join(capsys.readouterr())


@pytest.mark.parametrize(
  'settings',
  [{}, {'preset': 'data_parallel'}, {'launch.unequal': '1.launch.speed=0.5'}],
)
def test_the_data_of_an_extension_may_depend_on_its_steps(
  settings, tmp_path, capsys
):
  def make(config):
    return Labelled((0, config.steps // 8))

  def params(steps):
    own = settings | {'steps': steps, 'sync.period': None}
    return complete(make, tmp_path, 'threads', **own).params

  params(16)
  first = params(24)
  assert 'resumes with a change of the data' in ''.join(capsys.readouterr())
  regression.assert_same(params(24), first)


def test_a_factory_may_change_the_options_of_a_built_in_task(tmp_path):
  def run(seed=0, **options):
    def make(config):
      model = dataclasses.replace(config.model, **options)
      return LanguageModelTask(model, config.data, seed)

    config = tiny.get_config()
    config.steps, config.preset = 2, 'data_parallel'
    diloco_jax.run(make, config, 'one_program', tmp_path)

  run()
  run()
  for change in {'norm_eps': 0.1}, {'seed': 1}:
    with pytest.raises(UserError, match="differs in the task's options"):
      run(**change)


def test_a_run_sees_no_trace_of_an_earlier_one(tmp_path):
  decay = [0.0]
  task = Task(jax.jit(lambda x: decay[0] * (x['w'] ** 2).sum()))
  first = complete(task, tmp_path).summary['eval_loss']
  decay[0] = 1.0
  with pytest.raises(UserError, match='held-out loss and the loss'):
    complete(task, tmp_path)
  decay[0] = 2.0
  assert complete(task, None).summary['eval_loss'] > 2 * first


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
  code = (
    f'import pathlib; from {__name__} import *\n'
    f'folder = pathlib.Path({str(tmp_path)!r})\n'
    'assert not verification.compare(Work(*in_hash_order()), folder).changed\n'
    'write(folder, *in_hash_order())\n'
    'print(*set("abcd"))'
  )
  orders = set()
  for seed in '12':
    variables = os.environ | {'PYTHONHASHSEED': seed}
    command = [sys.executable, '-c', code]
    orders.add(subprocess.check_output(command, cwd=SOURCE, env=variables))
  assert len(orders) == 2
  (stage,) = record.read(tmp_path).stages
  assert record.readings(tmp_path, stage)[0].loss[1]


@pytest.mark.slow
def test_islands_in_processes_record_their_batches(tmp_path):
  (tmp_path / 'mine.py').write_text(
    f'import os; from {__name__} import Labelled\n'
    "make = lambda config: Labelled((1, int(os.environ['WRONG'])))\n"
  )
  (tmp_path / 'config.py').write_text(
    'from tests.comparisons import regression\n'
    f'get_config = lambda: regression.config_of({SMALL} | '
    "{'task': 'mine:make', 'data.batch': 8, 'preset': 'diloco'})\n"
  )
  command = [
    *(sys.executable, '-m', 'diloco_jax', 'train'),
    *(f'--config={tmp_path}/config.py', f'--workdir={tmp_path}/run'),
  ]
  for wrong, code, said in (
    (13, 0, 'ok'),
    (13, 0, 'complete'),
    (99, 2, 'the data'),
  ):
    variables = os.environ | {'WRONG': str(wrong), 'PYTHONPATH': str(SOURCE)}
    done = subprocess.run(
      command, env=variables, capture_output=True, text=True
    )
    text = done.stdout + done.stderr
    assert (
      done.returncode == code and said in text and 'comparison' not in text
    ), text


@pytest.mark.parametrize('has_record', [True, False])
def test_keeping_without_the_data_does_not_waive_the_loss(tmp_path, has_record):
  class Own(Task):
    has_data, factor = True, 1

    def batches(self, split, lease):
      if split == 'train' and not self.has_data:
        raise FileNotFoundError('train.npy')
      return super().batches(split, lease)

    def loss(self, params, state, batch, key, train):
      loss, rest = super().loss(params, state, batch, key, train)
      return loss * (self.factor if train else 1), rest

  task, config = Own(), regression.config_of(SMALL)
  diloco_jax.run(task, config, 'threads', tmp_path)
  if not has_record:
    shutil.rmtree(RunDir(tmp_path).work)
  task.has_data = False
  for keeps in True, False:
    config.checkpoint.keep_unverified = keeps
    diloco_jax.run(task, config, 'threads', tmp_path)
  task.has_data, task.factor = True, 2
  cause = 'differs in the loss' if has_record else 'loss was not recorded'
  with pytest.raises(UserError, match=cause):
    diloco_jax.run(task, config, 'threads', tmp_path)


def test_a_shorter_call_keeps_the_record_of_a_killed_extension(tmp_path):
  def call(task, steps):
    config = regression.config_of(SMALL | {'steps': steps})
    diloco_jax.run(task, config, 'threads', tmp_path)

  call(Labelled(), 8)
  with mock.patch.object(Streams, 'end'):  # A kill leaves the record open.
    call(Labelled(), 32)
  RunDir(tmp_path).summary.unlink()
  shutil.rmtree(RunDir(tmp_path).model)
  for steps in 8, 40:
    call(Labelled(), steps)
    with pytest.raises(UserError, match='an island was killed'):
      call(Labelled((0, 20)), steps)


@pytest.mark.parametrize(
  'text',
  [
    'null',
    '[]',
    '{"format": 2, "began_earlier": false, "stages": [null]}',
    '{"format": 2, "began_earlier": false, "stages": [{"name": "", "step": null}]}',
  ],
)
def test_a_damaged_record_is_refused_with_a_remedy(tmp_path, text):
  RunDir(tmp_path).work.mkdir(parents=True)
  (RunDir(tmp_path).work / 'stages.json').write_text(text)
  with pytest.raises(UserError, match=r'cannot read.*delete'):
    record.read(tmp_path)


@pytest.mark.parametrize(
  ('setting', 'step'), [('init_from', ''), ('branch_from', '@16')]
)
def test_a_base_is_compared_whatever_its_path(tmp_path, setting, step):
  base = tmp_path / 'ann@example.org/base'
  settings = {setting: f'{base}{step}', 'steps': 24}
  complete(Labelled(), base)
  for _ in range(2):
    complete(Labelled(), tmp_path / 'run', **settings)
  shutil.rmtree(base)
  with pytest.raises(UserError, match='the initial model is missing'):
    complete(Labelled(), tmp_path / 'run', **settings)
  complete(Labelled((0, 3)), base)
  with pytest.raises(UserError, match='differs in the initial model'):
    complete(Labelled(), tmp_path / 'run', **settings)


def test_a_base_without_an_export_is_compared_by_its_checkpoint(tmp_path):
  digests = []
  for name, task in ('first', Labelled()), ('second', Labelled((0, 3))):
    complete(task, tmp_path / name)
    shutil.rmtree(RunDir(tmp_path / name).model)
    RunDir(tmp_path / name).summary.unlink()
    digests.append(starting_model.digest(str(tmp_path / name)))
  assert all(digests) and digests[0] != digests[1]


@pytest.mark.integration
def test_an_extended_parent_is_not_taken_for_another_model(tmp_path):
  def call(name, steps, **settings):
    settings |= SMALL | {'steps': steps, 'checkpoint.keep': 9}
    config = regression.config_of(settings)
    diloco_jax.run(Labelled(), config, 'threads', tmp_path / name)

  branch = {'branch_from': f'{tmp_path}/parent@8'}
  call('parent', 8)
  call('branch', 12, **branch)
  call('parent', 16)  # Only checkpoints still hold the model of step 8.
  with pytest.raises(UserError, match='cannot be verified'):
    call('branch', 12, **branch)
  call('branch', 12, **branch, **{'checkpoint.keep_unverified': True})
  call('branch', 12, **branch)


def started_from(source, adapter=''):
  """Returns the work of the built-in task and data with this start."""
  run = diloco_jax.config.resolve(tiny.get_config())
  task = diloco_jax.make_task(run)
  lora = dataclasses.replace(run.lora, adapter=adapter)
  return Work(dataclasses.replace(run, init_from=source, lora=lora), task)


@pytest.mark.parametrize('is_on_hub', [True, False])
def test_only_a_local_base_needs_a_digest(tmp_path, is_on_hub):
  source = f'hf:some/model@{40 * "a"}' if is_on_hub else str(tmp_path / 'base')
  work = started_from(source)
  Opening(work).write(tmp_path, None)
  verdict = verification.compare(work, tmp_path)
  assert not verdict.changed and bool(verdict.doubts) != is_on_hub


def test_an_initial_adapter_is_compared(tmp_path):
  (adapter := tmp_path / 'adapter').mkdir()
  (adapter / 'adapter_model.safetensors').write_bytes(b'one')
  work = started_from(f'hf:some/model@{40 * "a"}', str(adapter))
  Opening(work).write(tmp_path, None)
  assert verification.compare(work, tmp_path) == verification.Verdict()
  (adapter / 'adapter_model.safetensors').write_bytes(b'other')
  assert verification.compare(work, tmp_path).changed == ['the initial adapter']
