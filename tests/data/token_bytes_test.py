"""Bits per byte divides by the real bytes of the text, or is missing."""

import json

import pytest
import sentencepiece
import tokenizers
from tokenizers import models
from tokenizers import normalizers
from tokenizers import pre_tokenizers

from diloco_jax.data.options import DataOptions
from diloco_jax.models.options import ModelOptions
from diloco_jax.tasks.language_model import LanguageModelTask
from tests.data import tokenizer_test

TEXTS = [f"hello  ü {k} , it 's\n\t東京 \ufffd 🙂 <think>é" for k in range(40)]


def edited(change):
  def make(folder):
    path = tokenizer_test.byte_pairs(folder / 'tokenizer.json')
    made = tokenizers.Tokenizer.from_file(path)
    change(made)
    made.save(path)
    return path

  return make


def with_part(name, value):
  return edited(lambda made: setattr(made, name, value))


def lossless_pieces(folder):
  """Returns a tokenizer like Llama 2's, which adds a space to each document."""
  sentencepiece.SentencePieceTrainer.train(
    sentence_iterator=iter(tokenizer_test.TEXTS),
    model_prefix=str(folder / 'pieces'),
    vocab_size=290,
    byte_fallback=True,
    normalization_rule_name='identity',
    remove_extra_whitespaces=False,
    hard_vocab_limit=False,
    minloglevel=2,
  )
  return str(folder / 'pieces.model')


def words(folder):
  vocabulary = {'[UNK]': 0, 'hello': 1}
  made = tokenizers.Tokenizer(models.WordLevel(vocabulary, '[UNK]'))
  made.pre_tokenizer = pre_tokenizers.Whitespace()
  made.save(str(folder / 'tokenizer.json'))
  return str(folder / 'tokenizer.json')


def held_out_bytes(folder, path, **settings):
  """Returns the count for TEXTS, in rows that end within characters."""
  # No row predicts the first token of all, so that is an extra one.
  for name, texts in ('train', TEXTS), ('held_out', ['h', *TEXTS]):
    lines = (json.dumps({'text': x}) + '\n' for x in texts)
    (folder / f'{name}.jsonl').write_text(''.join(lines))
  data = DataOptions(
    path=str(folder / 'train.jsonl'),
    eval_path=str(folder / 'held_out.jsonl'),
    tokenizer=path,
    cache_dir=str(folder / 'cache'),
    batch=3,
    sequence=7,
    **settings,
  )
  task = LanguageModelTask(ModelOptions(vocab=512), data, 0)
  return sum(map(task.batch_bytes, task.batches('test', None)))


@pytest.mark.parametrize(
  'make',
  [
    lambda _: '',
    edited(lambda _: None),
    with_part('decoder', None),
    with_part('decoder', tokenizers.decoders.WordPiece()),
    edited(lambda made: made.add_tokens(['<think>', '  ', 'é'])),
  ],
)
def test_the_bytes_are_those_of_the_text(tmp_path, make):
  found = held_out_bytes(tmp_path, make(tmp_path))
  assert found == len(''.join(TEXTS).encode())


@pytest.mark.parametrize(
  'make',
  [
    with_part('pre_tokenizer', pre_tokenizers.ByteLevel(add_prefix_space=True)),
    lossless_pieces,
  ],
)
def test_a_space_before_each_document_is_no_text(tmp_path, make):
  found = held_out_bytes(tmp_path, make(tmp_path))
  # The first token of all is such a space, so the extra letter is predicted.
  assert found == len(''.join(['h', *TEXTS]).encode())


def test_an_end_token_beyond_the_bytes_is_no_text(tmp_path):
  found = held_out_bytes(tmp_path, '', end_token=300)
  assert found == len(''.join(TEXTS).encode())


@pytest.mark.parametrize(
  'make',
  [
    with_part('normalizer', normalizers.Lowercase()),
    with_part('normalizer', normalizers.NFKC()),
    tokenizer_test.pieces,  # It replaces each run of whitespace by a space.
    words,
  ],
)
def test_a_tokenizer_that_loses_text_has_no_count(tmp_path, make):
  assert held_out_bytes(tmp_path, make(tmp_path)) == 0
