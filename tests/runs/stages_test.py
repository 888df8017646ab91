"""A model keeps its vocabulary and its context through the stages of a project."""

import contextlib
import json
import pathlib
import shutil

import numpy as np
import pytest
import tokenizers
import transformers

import diloco_jax
from diloco_jax import main
from diloco_jax.cli.subcommands import evaluate
from diloco_jax.config import serialization
from diloco_jax.data.options import DataOptions
from diloco_jax.data.text import token_cache
from diloco_jax.data.text import tokenizer_export
from tests.compatibility import archives
from tests.data import cached

pytestmark = [pytest.mark.slow, pytest.mark.untimed]
DOCUMENTS = [f'Entry {k}: {k} and {k} make {2 * k}.' for k in range(600)]
SMALL = {
  'launch.runtime': 'one_program', 'islands': 2, 'steps': 24, 'model.vocab': 384,
  'model.width': 16, 'model.depth': 1, 'model.heads': 2, 'data.sequence': 16,
  'data.batch': 4, 'sync.period': 4, 'sync.fragments': 1, 'inner.warmup_steps': 2,
  'checkpoint.keep_every': 8, 'metrics.status_port': -1, 'metrics.eval_every_s': 0,
  'metrics.tensorboard': False, 'metrics.final_eval_tokens': 512,
}  # fmt: skip


def write_tokenizer(path, end='<|endoftext|>'):
  made = tokenizers.ByteLevelBPETokenizer()
  made.train_from_iterator(
    DOCUMENTS, 320, special_tokens=['<pad>', end], show_progress=False
  )
  made.save(str(path))
  return made


def command(capsys, *words, code=0):
  """Runs a command, and returns its warnings and errors."""
  capsys.readouterr()
  found = main.main(['', *words])
  said = capsys.readouterr().err
  assert found == code, said
  lines = [x for x in said.splitlines() if code or x.startswith('warning')]
  return '\n'.join(lines)


def train(capsys, workdir, code=0, **settings):
  given = SMALL | {k.replace('__', '.'): x for k, x in settings.items()}
  flags = (f'--config.{k}={x}' for k, x in given.items())
  words = 'train', '--config=pretrain_tiny', f'--workdir={workdir}', *flags
  return command(capsys, *words, code=code)


@pytest.fixture(autouse=True)
def known(tmp_path):
  """Writes a tokenizer, a text, and the folder that nanoGPT makes of them."""
  with contextlib.chdir(tmp_path):
    made = write_tokenizer('tokenizer.json')
    lines = (json.dumps({'text': x}) for x in DOCUMENTS)
    pathlib.Path('text.jsonl').write_text('\n'.join(lines))
    ids = np.array(
      [k for x in made.encode_batch(DOCUMENTS) for k in (*x.ids, 1)], '<u2'
    )
    pathlib.Path('ids').mkdir()
    ids[:-500].tofile('ids/train.bin')
    ids[-500:].tofile('ids/val.bin')
    yield made


def exported(folder='model'):
  return json.loads(pathlib.Path(folder, 'config.json').read_text())


def test_transformers_agrees_after_five_stages(known, capsys):
  torch = pytest.importorskip('torch')
  lower = {'inner__lr': 0.01, 'inner__muon_lr': 0.005}
  mixed = {
    'data__mixture': '3 ids, 1 text.jsonl',
    'data__tokenizer': 'tokenizer.json',
  }
  scaled = {'model__rope_factor': 4, 'model__rope_original_length': 16}
  warnings = [
    train(capsys, 'main', data__path='ids'),
    train(capsys, 'lower', data__path='ids', branch_from='main@8', **lower),
    train(
      capsys, 'cooldown', branch_from='lower@16', steps=20, **mixed, **lower
    ),
    train(
      capsys,
      'long',
      data__path='ids',
      init_from='cooldown',
      data__sequence=64,
      steps=8,
      **scaled,
    ),
    train(capsys, 'tuned', data__path='text.jsonl', init_from='long', steps=8),
    command(capsys, 'export', '--workdir=tuned', '--out=model'),
  ]
  assert warnings == [''] * 6
  assert exported()['max_position_embeddings'] == 64
  assert exported()['rope_scaling']['factor'] == 4

  text = ' '.join(DOCUMENTS[:40])
  tokenizer = transformers.AutoTokenizer.from_pretrained('model')
  ids = tokenizer(text).input_ids
  assert (ids, tokenizer.eos_token_id) == (known.encode(text).ids, 1)
  model = transformers.AutoModelForCausalLM.from_pretrained('model')
  # `evaluate` has the sequence length of its run.
  command(capsys, 'export', '--workdir=long', '--out=long_model')
  long_model = transformers.AutoModelForCausalLM.from_pretrained('long_model')
  for workdir, theirs, length in ('tuned', model, 16), ('long', long_model, 64):
    np.array(ids[: 4 * length + 1], '<u2').tofile(f'{workdir}.bin')
    rows = torch.tensor(
      [ids[k * length : (k + 1) * length + 1] for k in range(4)]
    )
    ours = evaluate.evaluate(workdir, data=f'{workdir}.bin', tokens=0)
    assert ours['tokens'] == 4 * length
    assert ours['loss'] == pytest.approx(
      theirs(rows, labels=rows).loss.item(), abs=1e-3
    )
  task, params = diloco_jax.load('tuned')
  logits = model(torch.tensor([ids[:64]])).logits.detach().numpy()
  np.testing.assert_allclose(
    task.logits(params, np.array([ids[:64]])), logits, atol=1e-3
  )


def test_an_unknown_vocabulary_is_never_bytes_in_silence(known, capsys):
  assert not train(capsys, 'run', data__path='ids', steps=8)
  assert 'has no tokenizer' in command(
    capsys, 'export', '--workdir=run', '--out=bare'
  )
  assert not list(pathlib.Path('bare').glob('tokenizer*'))
  uses = [
    ('sample', '--workdir=run', '--prompt=Entry', '--tokens=2'),
    ('evaluate', '--workdir=run', '--data=text.jsonl', '--tokens=64'),
  ]
  for words in uses:
    assert 'tokenizer is unknown' in command(capsys, *words, code=2)
    assert not command(capsys, *words, '--tokenizer=tokenizer.json')
  assert 'tokenizer' in train(
    capsys, 'mixed', data__mixture='1 ids, 1 text.jsonl', steps=4, code=2
  )
  assert 'tokenizer' in train(
    capsys, 'text', data__path='text.jsonl', init_from='run', steps=4, code=2
  )

  # A resume names it for good, and reads on where it was.
  assert not train(
    capsys, 'run', data__path='ids', steps=8, data__tokenizer='tokenizer.json'
  )
  assert not command(capsys, 'export', '--workdir=run', '--out=model')
  tokenizer = transformers.AutoTokenizer.from_pretrained('model')
  assert tokenizer(DOCUMENTS[7]).input_ids == known.encode(DOCUMENTS[7]).ids
  words = 'export', '--workdir=run', '--out=other', '--tokenizer=bytes'
  assert 'was trained with' in command(capsys, *words, code=2)


def test_a_model_of_text_in_bytes_keeps_its_vocabulary(capsys):
  assert not train(capsys, 'run', data__path='text.jsonl', steps=4)
  later = {
    'data__path': 'text.jsonl',
    'data__tokenizer': 'tokenizer.json',
    'steps': 8,
  }
  assert 'data.tokenizer' in train(capsys, 'run', 2, **later)
  assert 'data.tokenizer' in train(
    capsys, 'branch', 2, branch_from='run', **later
  )


def test_a_stored_run_gets_its_tokenizer_later(tmp_path, capsys):
  archives.unpack('fb0ec495', tmp_path / 'stored')
  with contextlib.chdir('stored'):
    words = 'export', '--workdir=token_ids'
    assert 'has no tokenizer' in command(capsys, *words, '--out=bare')
    assert not command(capsys, *words, '--out=model', '--tokenizer=bytes')
    tokenizer = transformers.AutoTokenizer.from_pretrained('model')
    assert tokenizer('1 + 1').input_ids == list(b'1 + 1')
    shutil.copy(archives.HERE / 'd643459/corpus.txt', '.')
    assert not command(capsys, 'export', '--workdir=parent', '--out=text')


@pytest.mark.parametrize('tokenizer', ['tokenizer.json', 'bytes'])
def test_an_export_accepts_the_token_folder_of_its_run(tokenizer, capsys):
  words = (
    'tokenize',
    '--config=pretrain_tiny',
    '--out=tokens',
    '--config.model.vocab=384',
  )
  flags = (
    '--config.data.path=text.jsonl',
    f'--config.data.tokenizer={tokenizer}',
  )
  assert not command(capsys, *words, *flags)
  train(capsys, 'run', data__path='tokens', data__tokenizer=tokenizer, steps=4)
  assert not command(capsys, 'export', '--workdir=run', '--out=model')
  assert not train(
    capsys, 'again', data__path='tokens', init_from='model', steps=4
  )
  assert serialization.load('again').data.tokenizer.endswith('model')


def test_an_end_token_with_another_name_can_be_declared(capsys):
  write_tokenizer('own.json', '<|eos|>')
  settings = {
    'data__path': 'text.jsonl',
    'data__tokenizer': 'own.json',
    'steps': 4,
  }
  assert 'data.end_token' in train(capsys, 'joined', **settings)
  assert not train(capsys, 'run', data__end_token=1, **settings)
  for reader, expected in (3, len(DOCUMENTS)), (2, 0):
    options = DataOptions(
      path='text.jsonl', tokenizer='own.json', end_token=1, reader=reader
    )
    made = token_cache.prepare(options)
    assert (
      sum((cached.read_split(made, x) == 1).sum() for x in ('train', 'test'))
      == expected
    )
  command(capsys, 'export', '--workdir=run', '--out=model')
  assert (
    transformers.AutoTokenizer.from_pretrained('model').eos_token == '<|eos|>'
  )
  assert exported()['eos_token_id'] == 1


def test_a_tokenizer_keeps_the_class_that_its_model_type_gave_it(known):
  source, out = pathlib.Path('source'), pathlib.Path('out')
  for folder, kind in (source, 'gpt2'), (out, 'llama'):
    folder.mkdir()
    (folder / 'config.json').write_text(json.dumps({'model_type': kind}))
  known.save_model('source')
  known.save('source/tokenizer.json')
  (source / 'tokenizer_config.json').write_text('{}')
  tokenizer_export.write('source', out)
  original, copy = map(
    transformers.AutoTokenizer.from_pretrained, (source, out)
  )
  assert copy(DOCUMENTS[7]).input_ids == original(DOCUMENTS[7]).input_ids
  assert copy.special_tokens_map == original.special_tokens_map
  assert copy.eos_token_id == 1


def test_an_adapter_names_what_its_base_lacks(capsys):
  settings = {'data__path': 'text.jsonl', 'steps': 4}
  train(capsys, 'run', **settings)
  command(capsys, 'export', '--workdir=run', '--out=base')
  settings |= {'init_from': 'base', 'lora__rank': 2}
  train(capsys, 'same', **settings)
  assert not command(capsys, 'export', '--workdir=same', '--out=a', '--adapter')
  train(capsys, 'long', model__rope_theta=1e3, data__sequence=32, **settings)
  said = command(
    capsys, 'export', '--workdir=long', '--out=b', '--adapter', code=2
  )
  assert 'model.rope_theta=1000.0, a context of 32 tokens' in said
