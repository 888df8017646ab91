"""A changed setting has an effect on the runtimes that it declares, and no other."""

import contextlib
import functools
import hashlib
import itertools
import json
import pathlib
import re
import tempfile

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import tokenizers

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import launch
from diloco_jax.config import schema
from diloco_jax.config import tasks as built_in
from diloco_jax.errors import UserError
from diloco_jax.runs.directory import results
from tests.conformance import trial
from tests.generated import settings

BASE = {
  'islands': 2, 'steps': 32, 'data.batch': 8, 'sync.period': 4,
  'sync.fragments': 2, 'inner.lr': 0.02, 'inner.warmup_steps': 4,
  'inner.schedule': 'wsd', 'inner.decay_fraction': 0.8,
  'inner.min_lr_ratio': 0.0, 'checkpoint.every_s': 0.0,
  'metrics.eval_every_s': 0.0, 'metrics.status_port': -1,
  'metrics.tensorboard': False,
}  # fmt: skip
SIZES = {
  'language_model': {'model.width': 16, 'model.heads': 2, 'data.sequence': 16},
  'image_classification': {'model.width': 4, 'data.size': 8},
}
SIZES['masked_language_model'] = SIZES['language_model']
# A slow island lets the quorum, the grace window and the guards matter.
VIRTUAL = {
  'launch.step_floor_ms': 1000.0,
  'launch.unequal': '1.launch.speed=0.4',
}
# Islands that wait for each merge train the same model in every run.
LOCK_STEP = {'sync.block': True, 'sync.limits.lease_s': 600.0}
STARTS = {'virtual': VIRTUAL, 'threads': LOCK_STEP, 'processes': LOCK_STEP}
# These repeat the config or measure real time, so they differ in any case.
NOISE = 'changes|bytes'
REAL_TIME = '_s$|_s_|time|goodput|mfu|utiliz|contributions'
TRUTH = np.random.default_rng(0).normal(size=(8, 4))
PLAN = """from diloco_jax.chaos import plan, real

def get_plan(islands, seed):
  return real.RunPlan((plan.Fault(3.0, plan.PAUSE, 0, 4.0),))
"""


class Layers:
  def init(self, key):
    layers = [{'kernel': jnp.eye(8)} for _ in range(3)]
    return {
      'layers': layers,
      'out': {'kernel': jax.random.normal(key, (8, 4))},
    }, {}

  def loss(self, params, state, batch, key, train):
    h = batch['x']
    for layer in params['layers']:
      h = jnp.tanh(h @ layer['kernel'])
    return jnp.mean((h @ params['out']['kernel'] - batch['y']) ** 2), (
      state,
      {},
    )

  def batches(self, split, lease):
    shard, steps = 99, range(4)
    if split == 'train':
      shard, steps = lease.lane, itertools.count(lease.begin // self.batch)
    for step in steps:
      x = np.random.default_rng([shard, step]).normal(size=(self.batch, 8))
      yield {'x': np.float32(x), 'y': np.float32(x @ TRUTH)}


def layers(config):
  task = Layers()
  task.batch = config.data.batch
  return task


def _write_inputs():
  texts = [f'{k} and {k} make {2 * k}' for k in range(600)]
  turns = (
    [{'role': 'user', 'content': str(k)}, {'role': 'assistant', 'content': x}]
    for k, x in enumerate(texts)
  )
  files = {
    'text.jsonl': [json.dumps({'text': x, 'title': x[::-1]}) for x in texts],
    'chat.jsonl': [json.dumps({'messages': x}) for x in turns],
    'other.txt': texts[::-1],
    'splits/train.txt': texts,
    'splits/extra.txt': texts[::-1],
    'faults.py': [PLAN],
    'trace.csv': ['seconds,count', '0,1', '8,3'],
  }
  pathlib.Path('splits').mkdir()
  for name, lines in files.items():
    pathlib.Path(name).write_text('\n'.join(lines))
  np.arange(8000, dtype='<u2').clip(max=255).tofile('ids.bin')
  words = ['?', '<eos>', 'and', 'make', *map(str, range(200))]
  model = tokenizers.models.WordLevel({x: k for k, x in enumerate(words)}, '?')
  tokenizer = tokenizers.Tokenizer(model)
  tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
  tokenizer.save('tokenizer.json')


def _train(values, runtime, folder):
  name = values.get('task')
  config = config_lib.default_config(*[name] * bool(name))
  values = BASE | SIZES.get(name, {}) | values
  if values.get('preset') == 'data_parallel':
    values = {k: x for k, x in values.items() if not k.startswith('sync.')}
  if values.get('data.mixture'):
    del values['data.path']
  config.update_from_flattened_dict(values)
  task = diloco_jax.make_task if name else layers
  if runtime != 'processes':
    return diloco_jax.run(task, config, runtime, folder)
  if not name:
    config.task = 'tests.generated.settings_test:layers'
  assert launch.train(config_lib.resolve(config), folder) == 0
  return results.stored(folder, diloco_jax.load(folder).params)


@functools.cache
def _parent(needs, folder=None):
  """Trains a run whose milestone at step 20 lies in the decay of its schedule."""
  folder = folder or tempfile.mkdtemp(dir='.')
  values = VIRTUAL | json.loads(needs) | {'checkpoint.keep_every': 4}
  if values.get('preset') == 'data_parallel':
    return _parent('{}', 'parent')
  with trial.captured():
    _train(values, 'virtual', folder)
  return folder


@functools.cache
def _observed(situation, needs, change='{}'):
  """Returns what a run has produced, and its warnings or its refusal."""
  runtime = situation.replace('branch', 'virtual')
  values = STARTS.get(runtime, {}) | json.loads(needs)
  if values.get('init_from'):
    _parent(
      json.dumps(settings.CASES['model.width'].needs), values['init_from']
    )
  if situation == 'branch' and 'branch_from' not in values:
    values['branch_from'] = f'{_parent(needs)}@20'
  folder = pathlib.Path(tempfile.mkdtemp(dir='.')).absolute()
  with trial.captured() as output:
    try:
      result = _train(values | json.loads(change), runtime, folder)
    except UserError as error:
      return None, str(error)
  params = b''.join(x.tobytes() for x in jax.tree.leaves(result.params))
  saved = [list(x.glob('[0-9]*')) for x in folder.glob('checkpoints/*')]
  seen = {
    'keeps_several': any(len(x) > 1 for x in saved),
    'params': hashlib.sha256(params).hexdigest(),
    'has_mfu': any(
      'mfu' in x for x in itertools.chain(*result.history.values())
    ),
  }
  if runtime in settings.REAL_TIME:
    seen |= _steady(result, folder)
  else:
    seen |= _everything(result, folder, runtime)
  return seen, '\n'.join(re.findall('warning: (.*)', output.getvalue()))


def _everything(result, folder, runtime):
  names = (str(x.relative_to(folder)) for x in folder.rglob('*'))
  # The clock decides at which steps one program saves.
  names = (re.sub(r'^checkpoints/program/.*', '', x) for x in names)
  rows = itertools.chain(*result.history.values())
  noise = NOISE if runtime == 'virtual' else f'{NOISE}|{REAL_TIME}'
  return {
    'files': {
      re.sub(r'/[0-9a-f]{32}|/[0-9_]{19}.*|/[0-9a-f]{8}_.*', '', x)
      for x in names
    },
    'curve': [x['eval_loss'] for x in rows if 'eval_loss' in x],
  } | {
    k: json.dumps(x)
    for k, x in result.summary.items()
    if not re.search(noise, k)
  }


def _steady(result, folder):
  """Returns only what does not depend on the timing of a run in lock step."""
  names = (str(x.relative_to(folder)) for x in folder.glob('*/*'))
  rows = [x for x in itertools.chain(*result.history.values()) if 'final' in x]
  return {
    'files': {re.sub(r'^cache/.*|\d{3}.*', '', x) for x in names},
    'evaluations': {(x['final'], x['tokens']) for x in rows},
    'losses': [result.summary[x] for x in ('eval_loss', 'eval_loss_reference')],
    'summary': set(result.summary),
  }


@pytest.fixture(scope='module')
def workspace(tmp_path_factory):
  folder = tmp_path_factory.mktemp('settings')
  with contextlib.chdir(folder):
    _write_inputs()
    _parent('{}', 'parent')
  yield folder
  _parent.cache_clear()
  _observed.cache_clear()


def _listed(table):
  return ' '.join(table.values()).split()


def _acts(situation, path):
  task = settings.CASES[path].needs.get('task', built_in.LANGUAGE_MODEL)
  declared = schema.declarations(task)[path]
  return declared.acts_on(situation.replace('branch', 'virtual'))


def _is_noisy(situation, path):
  is_listed = path in _listed(settings.NOT_REPRODUCIBLE)
  return is_listed and situation in settings.REAL_TIME


def _is_tried(situation, path):
  is_shared = 'task' in settings.CASES[path].needs or path.startswith('inner.')
  if situation == 'processes' and is_shared:
    return path in settings.IN_PROCESSES
  return not (_is_noisy(situation, path) and _acts(situation, path))


def _marks(situation, is_in_ci):
  marks = [] if is_in_ci else [pytest.mark.extended]
  return marks + [pytest.mark.untimed] * (situation not in settings.REAL_TIME)


def _row(situation, path):
  return pytest.param(
    situation, path, marks=_marks(situation, f'{situation}:{path}' in IN_CI)
  )


IN_CI = [
  'virtual:outer.lr', 'virtual:sync.upload', 'virtual:launch.latency_ms',
  'virtual:launch.island_checkpoints', 'one_program:sync.period',
  'one_program:sync.quorum', 'branch:inner.lr', 'threads:outer.lr',
  'threads:launch.latency_ms', 'processes:outer.lr',
]  # fmt: skip
ROWS = [
  _row(*x)
  for x in itertools.product(settings.SITUATIONS, settings.CASES)
  if _is_tried(*x)
]


@pytest.mark.slow
@pytest.mark.parametrize(('situation', 'path'), ROWS)
def test_a_change_has_an_effect_or_is_named(
  situation, path, workspace, monkeypatch
):
  monkeypatch.chdir(workspace)
  value, needs = settings.CASES[path]
  if situation in settings.REAL_TIME and path in settings.NEED_TIME:
    needs = needs | {'launch.step_floor_ms': 250.0}
  before, refusal = _observed(situation, json.dumps(needs))
  if before is None:  # This runtime refuses what the setting needs.
    assert situation not in ('virtual', 'branch'), refusal
    assert any(x in refusal for x in needs), refusal
    return
  after, said = _observed(
    situation, json.dumps(needs), json.dumps({path: value})
  )
  section, _, name = path.rpartition('.')
  is_named = path in said or (
    said.startswith(f'{section}: ') and f'{name}={value}' in said
  )
  if after is None:
    assert is_named, said
  elif not _acts(situation, path):
    assert re.search(f'{path}.* no effect with launch.runtime', said), said
    assert after == before or _is_noisy(situation, path)
  else:
    # A branch may instead say that it keeps its parent's value.
    is_noticed = after != before or (situation == 'branch' and is_named)
    is_excused = f'{situation}:{path}' in _listed(settings.NO_EFFECT)
    assert is_noticed != is_excused, said


@pytest.mark.slow
@pytest.mark.parametrize(
  'situation',
  [
    pytest.param(x, marks=_marks(x, is_in_ci=x == 'threads'))
    for x in settings.SITUATIONS
  ],
)
def test_a_run_without_a_change_looks_the_same(
  situation, workspace, monkeypatch
):
  monkeypatch.chdir(workspace)
  before, _ = _observed(situation, '{}')
  after, _ = _observed(situation, '{}', json.dumps({'seed': 0}))
  assert before and before == after


def test_each_reason_is_for_a_case_that_declares_an_effect():
  rows = {row.values for row in ROWS}
  for entry in IN_CI + _listed(settings.NO_EFFECT):
    assert tuple(entry.split(':')) in rows, entry
  for entry in _listed(settings.NO_EFFECT):
    assert _acts(*entry.split(':')), entry
  named = {*_listed(settings.NOT_REPRODUCIBLE), *settings.IN_PROCESSES}
  assert named | set(settings.NEED_TIME) <= set(settings.CASES)


def test_every_setting_has_a_case_or_a_reason():
  paths = {x for task in built_in.OPTIONS for x in schema.declarations(task)}
  names = _listed(settings.EXCEPTIONS)
  sections = tuple(x for x in names if x.endswith('.'))
  excepted = {x for x in paths if x.startswith(sections)} | set(names) - set(
    sections
  )
  assert paths - excepted == set(settings.CASES)
  assert excepted <= paths
