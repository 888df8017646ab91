"""`tokenize` trains a tokenizer, and its folder carries that."""

import json
import math
from pydoc_data.topics import topics
import random
import shutil

import pytest
import tokenizers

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
  tokenizer.load.cache_clear()  # Each test has its own file at the same path.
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
    ('--config.model.vocab=2000000000', 'at most 1,048,576'),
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
  sample = ''.join(tokenizer_training.sample(data))
  assert sample == TEXT[:3000] + TEXT[55_000:56_000]


def words_of(text):
  pattern = tokenizers.Regex(tokenizer_training.WORD_PATTERN)
  splitter = tokenizers.pre_tokenizers.Split(pattern, 'isolated')
  return [word for word, _ in splitter.pre_tokenize_str(text)]


@pytest.mark.parametrize(
  'words',
  [
    ['हिन्दी', ' भाषा'],
    ['தமிழ்', ' மொழி'],
    ['ที่นี่มีน้ำ'],
    ['می\u200cخواهم'],
    ['cafe\u0301', ' ❤\ufe0f'],
    ['ก' * 64 + '\u0e35\u0e48', 'ก'],
    ['year', ' 202', '7'],
    ['if', ' x', ':', '\n   ', ' y', '.z'],
  ],
)
def test_where_words_end(words):
  assert words_of(''.join(words)) == words


@pytest.mark.parametrize('unit', ['ACGT', '東', '7', '=', ' ', '\n', '\u0301'])
def test_every_word_has_a_limited_length(unit):
  assert max(map(len, words_of(unit * 1000))) <= 69


def test_no_word_crosses_the_border_of_a_group():
  """The bound on memory counts groups in place of words."""
  characters = 'aя東7.=  \n\t\r\x1c\x85\xa0\u0301\u200d\u3000'
  rng = random.Random(0)
  text = ''.join(
    rng.choice(characters) * rng.choice([1, 1, 1, 2, 70]) for _ in range(5000)
  )
  groups = tokenizer_training._WORD_GROUP.findall(text)
  assert [word for x in groups for word in words_of(x)] == words_of(text)


@pytest.mark.parametrize('is_varied', [True, False])
def test_only_a_sample_of_many_distinct_words_shrinks(
  tmp_path, monkeypatch, is_varied
):
  monkeypatch.setattr(tokenizer_training, 'SAMPLE_CHARACTERS', 40_000)
  monkeypatch.setattr(tokenizer_training, 'DISTINCT_BYTES_MAX', 10_000)
  letters = [chr(x) for x in range(0x4E00, 0x4F00)]
  rng = random.Random(0)
  phrases = [''.join(rng.choices(letters, k=9)) for _ in range(5000)]
  chinese = ' '.join(phrases if is_varied else phrases[:100] * 50)
  (tmp_path / 'chinese.txt').write_text(chinese, 'utf-8')
  (tmp_path / 'english.txt').write_text('the sea ' * 5000)
  data = options.DataOptions(mixture='3 chinese.txt, 1 english.txt')
  from_chinese, from_english = tokenizer_training.sample(data)
  assert len(from_chinese) == pytest.approx(3 * len(from_english), abs=3)
  if is_varied:
    distinct = set(words_of(from_chinese) + words_of(from_english))
    assert 7000 < len(''.join(distinct).encode()) <= 10_000
  else:
    assert len(from_chinese) == 30_000


def test_the_end_token_is_not_learned_as_text(tmp_path, capsys):
  end = tokenizer_training.END
  (tmp_path / 'train.txt').write_text(f'sea sky{end}' * 500)
  assert tokenize('--train_tokenizer') == 0
  made = tokenizers.Tokenizer.from_file('tokens/tokenizer.json')
  learned = {x for x in made.get_vocab() if len(x) > 1} - {end}
  assert all(x in 'sea' or x in 'Ġsky' for x in learned)
  assert made.encode(f'sea sky{end}').tokens == ['sea', 'Ġsky', end]
  told = 'has 262 tokens, because the text allows no more'
  assert told in capsys.readouterr().err


@pytest.mark.integration
def test_transformers_gives_the_same_ids_from_the_export(tmp_path):
  transformers = pytest.importorskip('transformers')
  text = f"हिन्दी ที่นี่ 東京，it's 1234567\n\n    x = {'ab' * 50} cafe\u0301 "
  (tmp_path / 'train.txt').write_text(TEXT[:20_000] + text * 100, 'utf-8')
  assert tokenize('--train_tokenizer') == 0
  config = config_of('tokens')
  config.steps = 2
  diloco_jax.run(None, config, 'virtual', 'run')
  diloco_jax.export('run', 'exported')
  text += tokenizer_training.END + TEXT
  (ours,) = tokenizer.load('tokens/tokenizer.json').encode([text])
  path = tmp_path / 'exported/config.json'
  # The model's type can replace a tokenizer's rule for splitting words.
  for model_type in 'llama', 'qwen3', 'smollm3':
    stored = json.loads(path.read_text()) | {'model_type': model_type}
    path.write_text(json.dumps(stored))
    theirs = transformers.AutoTokenizer.from_pretrained('exported')
    assert theirs(text)['input_ids'] == ours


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
