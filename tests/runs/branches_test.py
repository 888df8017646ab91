"""What a branch carries over, refuses and leaves alone."""

import collections
import contextlib
import json
import os
import pathlib
import shutil
from unittest import mock

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.algorithm import outer_layout
from diloco_jax.bucket import writing
from diloco_jax.cli.subcommands import compare
from diloco_jax.config import serialization
from diloco_jax.config.builtin import tiny
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.directory import prepare
from diloco_jax.runs.saved_models import branch_start
from diloco_jax.runs.saved_models import milestones
from diloco_jax.runs.saved_models import saved_states
from diloco_jax.simulation import replay
from diloco_jax.storage import described
from diloco_jax.storage import named
from diloco_jax.training import inner_optimizer
from diloco_jax.training.options import InnerOptions
from tests.compatibility import archives
from tests.conformance import tasks
from tests.conformance import trial
from tests.data import object_store
from tests.telemetry import whole_runs

pytestmark = pytest.mark.slow
SETTINGS = {
  'steps': 32,
  'sync.fragments': 2,
  'outer.momentum': 0.5,
  'checkpoint.keep_every': 16,
  'sync.limits.lease_s': 600.0,
  'inner.schedule': 'wsd',
}


class Task(tasks.Declared):
  def init(self, key):
    return {'w': jnp.zeros(4), 'b': jnp.ones(3)}, {}

  def loss(self, params, state, batch, key, train):
    loss, rest = super().loss(params, state, batch, key, train)
    return loss + jnp.sum(params['b'] ** 2), rest


def train(workdir, runtime='virtual', task=None, objects=None, **settings):
  given = {k.replace('__', '.'): x for k, x in settings.items()}
  config = trial.configured(SETTINGS | given)
  tasks.LOG.write_text('')
  return diloco_jax.run(
    task or Task(), config, runtime, workdir, **objects or {}
  )


def rows():
  return [
    x
    for line in tasks.LOG.read_text().splitlines()
    for x in json.loads(line)[0]
  ]


def contents(folder):
  return {
    x: x.read_bytes() for x in pathlib.Path(folder).rglob('*') if x.is_file()
  }


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)


@pytest.fixture(scope='module')
def parent(tmp_path_factory):
  folder = tmp_path_factory.mktemp('parent')
  with contextlib.chdir(folder):
    train('run', 'one_program', seed=3)
  before = contents(folder)
  yield folder / 'run'
  assert contents(folder) == before


def by_tensor(outer):
  return {k.rpartition('/')[2]: x for k, x in outer.items()}


@pytest.mark.parametrize(
  ('runtime', 'before', 'after'),
  [
    ('threads', {'sync__shards': 2}, {'sync__shards': 2}),
    ('virtual', {}, {'sync__fragments': 1}),
    ('one_program', {'sync__fragments': 1}, {'sync__shards': 2}),
  ],
)
def test_the_first_snapshot_equals_the_parents_milestone(
  runtime, before, after
):
  if runtime == 'threads':
    # In real time, islands can reach the milestone before their first merge.
    # The final merges of a shorter run give every fragment some momentum.
    train('parent', runtime, steps=8, **before)
  train('parent', runtime, **before)
  train(
    'branch', 'threads', branch_from='parent@16', checkpoint__keep=9, **after
  )
  run = serialization.load(pathlib.Path('branch'))
  shapes = assembly.param_shapes(Task(), 0)
  partition = assembly.layout(run, shapes).partition
  states = []
  for name, kind in ('parent', 'milestone'), ('branch', 'checkpoint'):
    folder = pathlib.Path(name)
    saved = next(
      x for x in saved_states.listed(folder) if (x.step, x.kind) == (16, kind)
    )
    arrays = saved_states.read(folder, saved, partition, shapes)
    states.append(
      (arrays.params, by_tensor(arrays.outer), saved_states.point_of(saved))
    )
  (params, momentum, point), (own_params, own_momentum, own_point) = states
  np.testing.assert_equal(own_params, params)
  np.testing.assert_equal(own_momentum, momentum)
  assert all(x.any() for x in momentum.values()) and len(momentum) == 2
  assert own_point.ledger.divisions == point.ledger.divisions
  assert own_point[:4] == point[:4]
  assert replay.replay_tape(RunDir('branch').syncer_tape)


@pytest.mark.parametrize('runtime', ['virtual', 'one_program'])
@pytest.mark.untimed
def test_the_outer_optimizer_and_its_schedule_continue(runtime):
  def outer():
    return {'outer_optimizer': optax.sgd(lambda k: 0.7 * (k < 4), momentum=0.5)}

  settings = {'preset': 'diloco', 'sync__fragments': 1, 'outer__momentum': None}
  train('parent', runtime, objects=outer(), **settings)
  branch = train(
    'branch', runtime, objects=outer(), branch_from='parent@16', **settings
  )
  at_16 = diloco_jax.load('parent', Task(), step=16).params
  np.testing.assert_equal(*map(named.named, (dict(branch.params), dict(at_16))))
  assert branch.summary['global_step'] == 32
  assert branch.summary['inner_steps_total'] == 32


@pytest.mark.untimed
def test_one_program_starts_with_its_parents_momentum(parent):
  # With such steps, only the momentum moves the model.
  settings = {'inner__lr': 1e-12, 'steps': 20, 'sync__fragments': 1}
  branch = train(
    'branch', 'one_program', branch_from=f'{parent}@16', **settings
  )
  start = diloco_jax.load(parent, Task(), step=16).params
  momentum = by_tensor(described.load(RunDir(parent).milestone_outer(16, 0)))
  run = serialization.load(pathlib.Path('branch'))
  assert run.seed == 3
  for name, x in branch.params.items():
    moved = run.outer.lr * 0.5**2 * momentum[name]
    np.testing.assert_allclose(x, start[name] - moved, atol=1e-5)


@pytest.mark.untimed
def test_momentum_moves_between_sliced_fragments():
  params = {
    'embed': np.arange(2.0**21, dtype='f').reshape(-1, 512),
    'b': np.ones(3, 'f'),
  }
  old, new = (
    diloco_jax.algorithm.partition(params, k, split=True) for k in (4, 3)
  )
  assert old.slices and old.names != new.names

  def state(partition):
    parts = (partition.take(params, p) for p in range(len(partition.sizes)))
    return milestones.outer_by_name(
      (p, {'count': np.int32(7), 'mu': x}) for p, x in enumerate(parts)
    )

  np.testing.assert_equal(
    outer_layout.moved(state(old), old, new, state(new)), state(new)
  )
  assert outer_layout.moved({}, old, new, state(new)) is None


@pytest.mark.untimed
def test_a_shorter_wsd_schedule_decays_from_the_parents_rate():
  options = InnerOptions(
    lr=1.0, schedule='wsd', total_steps=1000, min_lr_ratio=0.0
  )
  plain = inner_optimizer.schedule(options)
  for step in (500, 900):  # An unchanged schedule stays the same.
    continued = inner_optimizer.schedule(options, (step, plain(step)))
    assert [continued(k) for k in range(step, 1001)] == pytest.approx(
      [plain(k) for k in range(step, 1001)]
    )
  cooldown = inner_optimizer.schedule(options, (900, 1.0))
  assert [cooldown(k) for k in (900, 950, 1000)] == [1.0, 0.5, 0.0]


@pytest.mark.untimed
def test_a_cooldown_logs_its_rates_and_is_drawn_from_its_parents_step(parent):
  train('cooldown', branch_from=f'{parent}@16', steps=19, inner__rewarm=1)
  logged = whole_runs.WholeRun(pathlib.Path('cooldown')).islands[0]
  assert max(x.get('learning_rate') or 0 for x in logged) == pytest.approx(0.2)
  assert 'branched from' in pathlib.Path('cooldown/report.html').read_text()
  out = pathlib.Path('both.html')
  assert 'branch_point' not in compare.compare([parent, 'cooldown'], out)
  assert 'cooldown, step 16: branched from' in out.read_text()


@pytest.mark.untimed
def test_skipping_follows_unequal_islands():
  unequal = {'launch__unequal': '1.launch.speed=0.25', 'steps': 128}
  train('parent', **unequal)
  trained = rows()
  train('branch', branch_from='parent@16', data__skip_steps=48, steps=96)
  period = 4 * 2 * tasks.BATCH
  skipped = set(trained[: 64 * 2 * tasks.BATCH])
  assert len(skipped & set(rows())) <= period
  following = set(trained[len(skipped) :][:128])
  assert len(following - set(rows())) <= period


@pytest.mark.parametrize('runtime', ['virtual', 'one_program'])
@pytest.mark.untimed
def test_skipping_goes_beyond_the_parents_last_step(runtime):
  train('parent', runtime, tasks.Generator(), sync__fragments=1)
  train(
    'branch',
    runtime,
    tasks.Generator(),
    sync__fragments=1,
    branch_from='parent@16',
    data__skip_steps=84,
  )
  assert min(rows()) == pytest.approx(100 * tasks.BATCH, abs=4 * tasks.BATCH)


@pytest.mark.untimed
def test_one_program_resumes_a_branch_with_other_islands(parent):
  read = collections.Counter()
  for steps in (37, 40):
    train(
      'branch', 'one_program', branch_from=str(parent), islands=3, steps=steps
    )
    read.update(rows())
  train('longer', 'one_program', seed=3, steps=44)
  assert read == collections.Counter(rows()[32 * 8 :])


@pytest.mark.parametrize(
  ('settings', 'message'),
  [
    ({'branch_from': '{}@20'}, 'milestone: 16, 32; checkpoint: 32'),
    ({'branch_from': '{}/metrics'}, 'a folder without a run'),
    ({'branch_from': '{}@32'}, 'ends after the branch point, step 32'),
    ({'sync__token_budget': 9}, 'tokens at the branch point'),
    ({'seed': 4}, 'a branch keeps from its parent'),
    ({'init_from': 'other'}, 'a branch keeps from its parent'),
    ({'model__width': 8}, 'the model comes from branch_from'),
    ({'task': tasks.Declared(), 'sync__fragments': 1}, 'other parameters'),
  ],
)
@pytest.mark.untimed
def test_bad_input_is_refused(parent, settings, message):
  source = settings.get('branch_from', '{}@16').format(parent)
  with pytest.raises(UserError) as caught:
    train('branch', 'threads', **settings | {'branch_from': source})
  assert message in str(caught.value)
  assert not pathlib.Path('branch/config.json').exists()


@pytest.mark.untimed
def test_a_refused_resume_prints_the_branch_command(parent):
  shutil.copytree(parent, 'run')
  with pytest.raises(
    UserError, match=r'--workdir=run-branch --config\.branch_from=run'
  ):
    train('run', 'one_program', seed=3, sync__period=8)


@pytest.mark.untimed
def test_an_older_milestone_supplies_weights_and_step(parent, capsys):
  shutil.copytree(parent, 'old')
  shutil.rmtree('old/milestones/16/outer_0')
  pathlib.Path('old/milestones/16/shard_0/branch_point.json').unlink()
  branch = train('branch', branch_from='old@16')
  assert branch.summary['branch_step'] == 16
  assert 'supplies only its weights and step' in capsys.readouterr().err


@pytest.mark.untimed
def test_another_sequence_length_prints_the_share_of_repeats(capsys):
  settings = tasks.write_texts(512) | {
    'data.path': '0.txt',
    'sync.fragments': 1,
  }
  train('parent', task=tasks.text, **settings)
  longer = {'data.sequence': 8, 'model.rope_theta': 5e5, 'steps': 40}
  train('branch', task=tasks.text, branch_from='parent', **settings | longer)
  assert 'Expect 5' in capsys.readouterr().err  # The parent has read half.
  assert serialization.load(pathlib.Path('branch')).model.rope_theta == 5e5


@pytest.mark.untimed
def test_a_start_that_is_killed_anywhere_completes_without_changing_the_parent(
  parent,
):
  config = trial.configured(SETTINGS | {'branch_from': f'{parent}@16'})
  folder = pathlib.Path('branch').absolute()
  leftovers = {}

  def copying(function):
    def call(*args, **keywords):
      names = tuple(sorted(str(x) for x in folder.rglob('*') if x.is_file()))
      if names and names not in leftovers:
        leftovers[names] = f'killed{len(leftovers)}'
        shutil.copytree(folder, leftovers[names])
      return function(*args, **keywords)

    return call

  def start(workdir):
    run = config_lib.resolve(config, workdir=workdir)
    prepared = prepare.in_threads(run, Task(), workdir)
    prepared.lock.release()
    point = prepared.run.branch._replace(identity='')
    shapes = assembly.param_shapes(Task(), 3)
    assert RunDir(workdir).own_task.exists()
    return (
      point.to_json(),
      branch_start.params(workdir, shapes),
      branch_start.outer_state(workdir, 1),
    )

  with mock.patch.multiple(
    os, **{x: copying(getattr(os, x)) for x in ('rename', 'replace', 'mkdir')}
  ):
    expected = start(folder)
  assert len(leftovers) >= 8
  for name in leftovers.values():
    np.testing.assert_equal(start(pathlib.Path(name).absolute()), expected)


def test_a_branch_of_a_bucket_outlives_its_parent(
  parent, tmp_path, monkeypatch
):
  monkeypatch.setenv(locations.STAGING_VARIABLE, str(tmp_path / 'staging'))
  with object_store.serve('s3') as store:
    url = f'{store.url}/run'
    with writing.staged(url) as folder:
      shutil.copytree(parent, folder, dirs_exist_ok=True)
    with pytest.raises(UserError, match='milestone: 16, 32'):
      train('branch', 'threads', branch_from=f'{url}@17')
    train('branch', 'threads', branch_from=f'{url}@16', data__skip_steps=2)
  resumed = train(
    'branch', 'threads', branch_from=f'{url}@16', data__skip_steps=2, steps=40
  )
  assert (resumed.summary['branch_step'], resumed.summary['global_step']) == (
    16,
    40,
  )


@pytest.mark.untimed
def test_a_lora_branch_continues_its_adapter_without_its_parent():
  def run(workdir, **settings):
    config = tiny.get_config()
    config.update_from_flattened_dict(
      {'islands': 1, 'data.path': '0.txt'} | settings
    )
    return diloco_jax.run(assembly.make_task, config, 'virtual', workdir)

  tasks.write_texts(2048)
  run('base')
  parent = run('parent', init_from='base', steps=8, **{'lora.rank': 2})
  shutil.rmtree('base')
  branch = run('branch', branch_from='parent', steps=10, **{'inner.lr': 1e-9})
  shutil.rmtree('parent')
  assert serialization.load(pathlib.Path('branch')).lora.rank == 2
  for params in (branch.params, diloco_jax.load('branch').params):
    for name, x in named.named(params).items():
      np.testing.assert_allclose(x, named.named(parent.params)[name], atol=1e-6)


@pytest.mark.untimed
def test_a_syncer_for_own_loops_branches_but_skips_nothing(parent):
  def prepared(source, workdir, **settings):
    config = trial.configured(
      SETTINGS | {'task': 'connect', 'branch_from': source} | settings
    )
    made = prepare.prepare(
      config_lib.resolve(config), pathlib.Path(workdir), has_islands=False
    )
    made.lock.release()
    return made

  made = prepared(f'{parent}@16', 'branch')
  params = assembly.first_global_params(
    made.run, made.task, pathlib.Path('branch')
  )
  np.testing.assert_equal(
    params, named.named(diloco_jax.load(parent, Task(), step=16).params)
  )
  with pytest.raises(UserError, match='has saved nothing'):
    prepared('branch', 'further')
  with pytest.raises(UserError, match='skip the rows in your loop'):
    prepared(f'{parent}@16', 'skipping', **{'data.skip_steps': 4})


@pytest.mark.parametrize('name', ['packed', 'program'])
@pytest.mark.untimed
def test_a_run_of_the_last_release_can_be_a_parent(name, tmp_path, capsys):
  archives.unpack('25ae3249', tmp_path)
  before = contents(name)
  stored = serialization.load(pathlib.Path(name))
  config = config_lib.default_config()
  settings = tasks.write_texts(512) | {
    'steps': 2 * stored.steps,
    'data.path': '0.txt',
  }
  config.update_from_flattened_dict(settings | {'branch_from': name})
  run = config_lib.resolve(config)
  made = prepare.in_threads(
    run, assembly.make_task(run), pathlib.Path('branch')
  )
  made.lock.release()
  assert 'supplies only its weights and step' in capsys.readouterr().err
  assert (
    stored.steps - stored.sync.period <= made.run.branch.step <= stored.steps
  )
  params = assembly.first_global_params(
    made.run, made.task, pathlib.Path('branch')
  )
  np.testing.assert_equal(
    named.named(params), named.named(diloco_jax.load(name).params)
  )
  assert contents(name) == before
