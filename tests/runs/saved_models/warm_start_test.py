"""Runs that start from a checkpoint, and the verbs that use their models."""

import contextlib
import dataclasses
import json
import shutil
import types

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import main
from diloco_jax.config import resume
from diloco_jax.data.text import tokenizer
from diloco_jax.errors import UserError
from diloco_jax.runs import assembly
from diloco_jax.runs.saved_models import warm_start
from tests.compatibility import archives
from tests.models.pretrained import tiny_models

pytestmark = pytest.mark.integration

RELEASED = archives.shared('v0_1_0')
SETTINGS = dict(data__path='text.txt', inner__lr=1e-3)


@pytest.fixture(scope='module')
def tuned(tmp_path_factory):
  """A run that was started with relative paths, whose source has moved since."""
  folder = tmp_path_factory.mktemp('tuned')
  with contextlib.chdir(folder), pytest.MonkeyPatch.context() as patch:
    patch.setenv('XDG_CACHE_HOME', str(folder / 'cache'))
    (folder / 'text.txt').write_text('the sea carries the boat, ' * 200)
    tiny_models.write(folder / 'source')
    run, task, start = tiny_models.imported('source', **SETTINGS)
    keep = dataclasses.replace(run.checkpoint, keep_every=2)
    run = dataclasses.replace(run, checkpoint=keep)
    result = diloco_jax.run(task, run, 'virtual', folder / 'run')
    (folder / 'source').rename(folder / 'moved')
    tokenizer.load.cache_clear()
    (folder / 'elsewhere').mkdir()
    patch.chdir(folder / 'elsewhere')
    yield types.SimpleNamespace(
      folder=folder, run=run, start=start, params=result.params,
      flag=f'--workdir={folder / "run"}',
    )  # fmt: skip


@pytest.fixture
def command(capsys):
  def run(*words, code=0):
    capsys.readouterr()
    assert main.main(['diloco_jax', *words]) == code
    return capsys.readouterr()[1 if code else 0]

  return run


def distance(a, b):
  return max(jax.tree.leaves(jax.tree.map(lambda x, y: abs(x - y).max(), a, b)))


def test_training_begins_at_the_checkpoint(tuned):
  assert 0 < distance(tuned.start, tuned.params) < 0.02


def test_evaluate(tuned, command):
  def metrics(*flags):
    lines = command('evaluate', tuned.flag, *flags).splitlines()
    return {name: float(x) for name, x in (line.split(': ') for line in lines)}

  task, params = diloco_jax.load(tuned.folder / 'run')
  batches = list(task.batches('test', None))
  counts = [task.batch_tokens(x) for x in batches]
  loss = jax.jit(lambda batch: task.loss(params, {}, batch, None, False)[0])
  wanted = np.average([loss(x) for x in batches], weights=counts)
  got = metrics()
  assert got['loss'] == pytest.approx(wanted, abs=1e-3)
  assert got['perplexity'] == pytest.approx(np.exp(wanted), rel=1e-3)
  assert got['tokens'] == sum(counts) > metrics('--tokens=32')['tokens']
  assert 'no such file' in command('evaluate', tuned.flag, '--data=no', code=2)


def test_commands_select_a_milestone(tuned, command, tmp_path):
  kept = diloco_jax.load(tuned.folder / 'run', step=2).params
  assert distance(kept, tuned.params) > 0
  command('export', tuned.flag, f'--out={tmp_path}', '--step=2')
  assert distance(tiny_models.imported(tmp_path)[2], kept) == 0
  for words in (['evaluate'], ['sample', '--prompt=the']):
    assert 'kept steps: 2, 4' in command(*words, tuned.flag, '--step=3', code=2)


def test_sample(tuned, command):
  task, params = diloco_jax.load(tuned.folder / 'run')
  known = tokenizer.load(task.data.tokenizer)
  ids = [tiny_models.BEGIN, *known.encode(['the sea'])[0]]
  logits = jax.jit(task.logits)
  # It is longer than data.sequence, and within the base model's context.
  for _ in range(30):
    padded = np.array([ids + [0] * (40 - len(ids))])
    ids.append(
      int(logits(params, padded)[0, len(ids) - 1, : known.size].argmax())
    )
    if ids[-1] == tiny_models.END:
      break
  flags = ('--prompt=the sea', '--tokens=30', '--temperature=0')
  assert command('sample', tuned.flag, *flags) == known.decode(ids) + '\n'
  wrong = command(
    'sample',
    tuned.flag,
    '--prompt=a',
    '--tokens=-1',
    '--temperature=nan',
    code=2,
  )
  assert len(wrong.splitlines()) == 2


def test_sampling_stops_at_the_end_of_the_text(tuned, monkeypatch):
  task, params = diloco_jax.load(tuned.folder / 'run')
  known = tokenizer.load(task.data.tokenizer)
  monkeypatch.setattr(known, 'decode', list)
  whole = task.generate(params, 'the', 9, jax.random.key(0))
  monkeypatch.setattr(known, 'end', whole[-5])
  cut = task.generate(params, 'the', 9, jax.random.key(0), stop_at_end=True)
  assert cut == whole[: whole.index(known.end, -9) + 1]


def test_export_overwrites_nothing(tuned, command, tmp_path):
  out = tmp_path / 'out'
  command('export', tuned.flag, f'--out={out}')
  assert distance(tiny_models.imported(out)[2], tuned.params) == 0
  before = {x: x.stat().st_mtime_ns for x in out.iterdir()}
  assert 'new or empty' in command('export', tuned.flag, f'--out={out}', code=2)
  assert before == {x: x.stat().st_mtime_ns for x in out.iterdir()}


def test_a_model_older_than_its_run_gives_a_warning(tuned, tmp_path, capsys):
  run = shutil.copytree(tuned.folder / 'run', tmp_path / 'run')
  diloco_jax.load(run)
  assert 'warning' not in capsys.readouterr().err
  with (run / 'tape' / 'syncer.jsonl').open('a') as tape:
    tape.write('{"t_s":99,"kind":"merge","global_step":77}\n')
  diloco_jax.load(run)
  assert 'has reached step 77' in capsys.readouterr().err


def test_a_failed_export_leaves_nothing(tuned, command, tmp_path):
  run = shutil.copytree(tuned.folder / 'run', tmp_path / 'run')
  shutil.rmtree(run / 'model')
  told = command('export', f'--workdir={run}', f'--out={tmp_path}/out', code=2)
  assert 'no exported model' in told and not (tmp_path / 'out').exists()


def test_a_resume_needs_no_source_and_refuses_another_tokenizer(tuned):
  workdir = tuned.folder / 'run'
  with contextlib.chdir(tuned.folder):
    config = tiny_models.config('source', **SETTINGS)
    config.checkpoint.keep_every = tuned.run.checkpoint.keep_every
    run = config_lib.resolve(config, workdir=workdir)
  assert run == tuned.run
  resume.check_workdir(run, workdir)
  warm_start.check(run, None, None, workdir)
  changed = shutil.copytree(tuned.folder / 'moved', tuned.folder / 'source')
  try:
    (changed / 'tokenizer_config.json').write_text('{"eos_token": "<begin>"}')
    with pytest.raises(UserError, match='changed since the run began'):
      warm_start.check(run, None, None, workdir)
  finally:
    shutil.rmtree(changed)


def test_a_run_starts_from_a_run(tuned, command, tmp_path):
  task, params = tiny_models.untrained_run(
    tmp_path / 'next', tuned.folder / 'run'
  )
  assert task.model == tuned.run.model
  assert distance(params, tuned.params) == 0
  command('export', f'--workdir={tmp_path}/next', f'--out={tmp_path}/out')
  config = json.loads((tmp_path / 'out' / 'config.json').read_text())
  assert (config['max_position_embeddings'], config['eos_token_id']) == (64, 2)


def test_a_released_run_is_a_checkpoint_and_can_be_exported(command, tmp_path):
  _, task, params = tiny_models.imported(RELEASED / 'run')
  assert distance(params, diloco_jax.load(RELEASED / 'run').params) == 0
  command('export', f'--workdir={RELEASED}/run', f'--out={tmp_path}')
  _, exported, untied = tiny_models.imported(tmp_path)
  tokens = tiny_models.TOKENS % 256
  np.testing.assert_allclose(
    jax.jit(exported.logits)(untied, tokens),
    jax.jit(task.logits)(params, tokens),
    atol=1e-5,
  )
  text = ''.join(map(chr, range(600))) + '😀'
  assert tokenizer.load(str(tmp_path)).encode([text]) == [list(text.encode())]


class OwnTask:
  def __init__(self, size=3):
    self.size = size

  def init(self, key):
    return {'w': jnp.zeros(self.size), 'b': jnp.zeros(2)}, {}

  def loss(self, params, state, batch, key, train):
    loss = jnp.mean((params['w'][None] - batch['x']) ** 2) + params['b'].sum()
    return loss, (state, {})

  def batches(self, split, lease):
    return iter([{'x': np.ones((2, 3), np.float32)}] * 50)


def test_a_task_of_ones_own(command, tmp_path):
  first = diloco_jax.run(OwnTask(), tiny_models.config(), 'virtual', tmp_path)
  run = config_lib.resolve(tiny_models.config(tmp_path))
  assert distance(assembly.initial_params(run, OwnTask()), first.params) == 0
  second = diloco_jax.run(OwnTask(), run, 'virtual')
  assert (second.params['w'] > 1.5 * first.params['w']).all()
  with pytest.raises(UserError, match='shapes'):
    diloco_jax.run(OwnTask(4), run, 'threads')
  assert 'your own' in command('evaluate', f'--workdir={tmp_path}', code=2)


@pytest.mark.parametrize(
  ('settings', 'named'),
  [
    (dict(model__experts=2), 'model.experts'),
    (dict(model__heads=3, model__head_size=4), 'model.heads'),
    (dict(task='masked_language_model'), 'masked_language_model'),
  ],
)
def test_what_cannot_be_exported_is_named(command, tmp_path, settings, named):
  tiny_models.untrained_run(tmp_path / 'run', model__depth=1, **settings)
  words = (f'--workdir={tmp_path}/run', f'--out={tmp_path}/out')
  assert named in command('export', *words, code=2)


@pytest.mark.slow
def test_an_image_model_has_no_perplexity(command, tmp_path):
  tiny_models.untrained_run(
    tmp_path / 'run', task='image_classification', model__depth=10,
    model__width=2, data__size=8,
  )  # fmt: skip
  run, *_ = tiny_models.imported(tmp_path / 'run', task='image_classification')
  assert (run.model.depth, run.model.width) == (10, 2)
  told = command('evaluate', f'--workdir={tmp_path}/run', '--tokens=4')
  assert [x.split(':')[0] for x in told.splitlines()] == [
    'loss',
    'accuracy',
    'tokens',
  ]
