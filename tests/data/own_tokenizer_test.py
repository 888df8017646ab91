"""`tokenize` trains a tokenizer, and its folder carries that."""

import json
import math
from pydoc_data.topics import topics
import shutil

import pytest

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax import main
from diloco_jax.config import serialization
from diloco_jax.config.builtin import tiny
from diloco_jax.data import options
from diloco_jax.data.text import tokenizer
from diloco_jax.data.text import tokenizer_training

TEXT = ''.join(topics.values())[:60_000] + 'Zürich, 東京 ' * 300


@pytest.fixture(autouse=True)
def texts(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  (tmp_path / 'train.txt').write_text(TEXT[:55_000], 'utf-8')
  (tmp_path / 'val.txt').write_text(TEXT[55_000:], 'utf-8')


def tokenize(*flags, out='tokens'):
  words = (
    '--config=tiny',
    '--config.data.path=train.txt',
    '--config.model.vocab=512',
  )
  held_out = '--config.data.eval_path=val.txt'
  return main.main(['', 'tokenize', *words, held_out, f'--out={out}', *flags])


def config_of(path):
  config = tiny.get_config()
  config.data.path, config.model.vocab = path, 512
  return config


def test_the_same_command_keeps_it_and_any_text_returns(tmp_path):
  assert tokenize('--train_tokenizer') == tokenize('--train_tokenizer') == 0
  known = tokenizer.load(config_lib.resolve(config_of('tokens')).data.tokenizer)
  (tokens,) = known.encode([TEXT + '\x00🙂'])
  assert known.size == 512 and known.end is not None
  assert known.decode(tokens) == TEXT + '\x00🙂' and len(tokens) < 0.7 * len(
    TEXT
  )


def test_a_resumed_run_keeps_it_after_the_tokens_have_moved(tmp_path):
  assert tokenize('--train_tokenizer') == 0
  run = config_lib.resolve(config_of('tokens'))
  (tmp_path / 'run/provenance').mkdir(parents=True)
  serialization.save(run, tmp_path / 'run')
  shutil.copytree('tokens', 'moved')
  moved = config_lib.resolve(config_of('moved'), workdir=tmp_path / 'run')
  assert moved.data.tokenizer == run.data.tokenizer == 'tokens/tokenizer.json'


@pytest.mark.parametrize(
  ('flag', 'cause'),
  [
    ('--config.data.tokenizer=bytes', 'already has a tokenizer'),
    ('--config.data.path=tokens', 'already has a tokenizer'),
    ('--config.model.vocab=256', 'at least 257'),
    ('--config.model.vocab=400', 'another tokenizer'),
    ('--config.data.path=chat.jsonl', 'plain text'),
    ('--config.data.path=missing', 'no such file'),
  ],
)
def test_bad_input_changes_nothing(tmp_path, capsys, flag, cause):
  turns = [{'role': x, 'content': 'a'} for x in ('user', 'assistant')]
  (tmp_path / 'chat.jsonl').write_text(json.dumps({'messages': turns}))
  assert tokenize('--train_tokenizer') == 0
  before = {x: x.read_bytes() for x in (tmp_path / 'tokens').iterdir()}
  assert tokenize('--train_tokenizer', flag) == 2
  assert cause in capsys.readouterr().err
  assert before == {x: x.read_bytes() for x in (tmp_path / 'tokens').iterdir()}


def test_the_sample_has_each_source_by_its_weight(tmp_path, monkeypatch):
  monkeypatch.setattr(tokenizer_training, 'SAMPLE_CHARACTERS', 4000)
  data = options.DataOptions(mixture='3 train.txt, 1 val.txt name=other')
  sizes = [
    sum(map(len, tokenizer_training._sample(x))) for x in options.sources(data)
  ]
  assert sizes == [3000, 1000]


@pytest.mark.integration
@pytest.mark.parametrize('flags', [(), ('--train_tokenizer',)])
def test_bits_per_byte_are_those_of_the_held_out_file(tmp_path, flags):
  assert tokenize(*flags) == 0
  config = config_of('tokens')
  config.metrics.final_eval_tokens = 0
  last = diloco_jax.run(None, config, 'virtual').history['evaluator'][-1]
  bits = last['eval_loss'] * last['tokens'] / math.log(2)
  size = (tmp_path / 'val.txt').stat().st_size
  assert last['eval_bits_per_byte'] == pytest.approx(bits / size, rel=0.01)
