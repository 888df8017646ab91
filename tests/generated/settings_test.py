"""A changed setting has an effect, or a warning or a refusal names it."""

import contextlib
import functools
import hashlib
import itertools
import json
import pathlib
import re
import tempfile
import zlib

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import tokenizers

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.config import schema
from diloco_jax.config import tasks as built_in
from diloco_jax.errors import UserError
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
  return diloco_jax.run(task, config, runtime, folder)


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
  values = (VIRTUAL if runtime == 'virtual' else {}) | json.loads(needs)
  if values.get('init_from'):
    _parent(
      json.dumps(settings.CASES['model.width'].needs), values['init_from']
    )
  if situation == 'branch':
    values['branch_from'] = f'{_parent(needs)}@20'
  folder = pathlib.Path(tempfile.mkdtemp(dir='.'))
  with trial.captured() as output:
    try:
      result = _train(values | json.loads(change), runtime, folder)
    except UserError as error:
      return None, str(error)
  names = (str(x.relative_to(folder)) for x in folder.rglob('*'))
  params = b''.join(x.tobytes() for x in jax.tree.leaves(result.params))
  rows = itertools.chain(*result.history.values())
  noise = NOISE if runtime == 'virtual' else f'{NOISE}|{REAL_TIME}'
  seen = {
    'params': hashlib.sha256(params).hexdigest(),
    'files': {re.sub(r'/[0-9a-f]{32}|/[0-9_]{19}.*', '', x) for x in names},
    'curve': [x['eval_loss'] for x in rows if 'eval_loss' in x],
  }
  seen |= {
    k: json.dumps(x)
    for k, x in result.summary.items()
    if not re.search(noise, k)
  }
  return seen, '\n'.join(re.findall('warning: (.*)', output.getvalue()))


@pytest.fixture(scope='module')
def workspace(tmp_path_factory):
  folder = tmp_path_factory.mktemp('settings')
  with contextlib.chdir(folder):
    _write_inputs()
    _parent('{}', 'parent')
  yield folder
  _parent.cache_clear()
  _observed.cache_clear()


def _row(situation, path):
  """CI tries each setting of the small task in one situation."""
  turn = zlib.crc32(path.encode()) % len(settings.SITUATIONS)
  is_in_ci = situation == settings.SITUATIONS[turn] or (situation, path) == (
    'branch',
    'inner.lr',
  )
  is_small = 'task' not in settings.CASES[path].needs
  marks = [] if is_in_ci and is_small else [pytest.mark.extended]
  return pytest.param(situation, path, marks=marks)


ROWS = [
  _row(*x) for x in itertools.product(settings.SITUATIONS, settings.CASES)
]


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.parametrize(('situation', 'path'), ROWS)
def test_a_change_has_an_effect_or_is_named(
  situation, path, workspace, monkeypatch
):
  monkeypatch.chdir(workspace)
  value, needs = settings.CASES[path]
  before, refusal = _observed(situation, json.dumps(needs))
  if before is None:  # This runtime refuses what the setting needs.
    assert situation == 'one_program' and any(x in refusal for x in needs), (
      refusal
    )
    return
  after, said = _observed(
    situation, json.dumps(needs), json.dumps({path: value})
  )
  section, _, name = path.rpartition('.')
  is_named = path in said or (
    said.startswith(f'{section}: ') and f'{name}={value}' in said
  )
  is_noticed = is_named or after not in (None, before)
  is_excused = (
    f'{situation}:{path}' in ' '.join(settings.NO_EFFECT.values()).split()
  )
  assert is_noticed != is_excused, said


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.parametrize('situation', settings.SITUATIONS)
def test_a_run_without_a_change_looks_the_same(
  situation, workspace, monkeypatch
):
  monkeypatch.chdir(workspace)
  same = json.dumps({'seed': 0})
  assert _observed(situation, '{}') == _observed(situation, '{}', same)


def test_every_setting_has_a_case_or_a_reason():
  paths = {x for task in built_in.OPTIONS for x in schema.declarations(task)}
  names = ' '.join(settings.EXCEPTIONS.values()).split()
  sections = tuple(x for x in names if x.endswith('.'))
  excepted = {x for x in paths if x.startswith(sections)} | set(names) - set(
    sections
  )
  assert paths - excepted == set(settings.CASES)
  assert excepted <= paths
