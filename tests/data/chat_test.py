"""Chat data from files to batches."""

import csv
import dataclasses
import gzip
import json
import os
import re

import numpy as np
import pyarrow as pa
from pyarrow import parquet
import pytest

from diloco_jax.data import samples
from diloco_jax.data.options import DataOptions
from diloco_jax.data.text import chat_rows
from diloco_jax.data.text import chat_template
from diloco_jax.data.text import examples
from diloco_jax.data.text import token_cache
from diloco_jax.data.text import tokenizer
from diloco_jax.data.text.text_data import TextData
from diloco_jax.errors import UserError
from tests.data import chat_styles

TEMPLATE = (
  '{% for x in messages %}<{{ x.role }}>{{ x.content }}</>{% endfor %}'
  '{% if add_generation_prompt %}<assistant>{% endif %}'
)
PAIRS = [(f'Why, "{k}"?\nü', f'Because {k * k}') for k in range(60)]
SHOWN = {f'<user>{q}</><assistant>⟦{a}</>⟧' for q, a in PAIRS}


def turns(*texts, role='role', content='content', names=('user', 'assistant')):
  return [{role: names[k % 2], content: x} for k, x in enumerate(texts)]


FORMS = {
  'messages': lambda q, a: {'id': 'x', 'messages': turns(q, a)},
  'sharegpt': lambda q, a: {
    'conversations': turns(
      q, a, role='from', content='value', names=('human', 'gpt')
    )
  },
  'completion': lambda q, a: {'Prompt': q, 'Completion': a},
  'alpaca': lambda q, a: {'instruction': q, 'input': '', 'output': a},
}


def write(path, rows):
  text = ''.join(json.dumps(x) + '\n' for x in rows)
  if path.suffix == '.parquet':
    parquet.write_table(pa.Table.from_pylist(rows), path)
  elif path.suffix == '.arrow':
    table = pa.Table.from_pylist(rows)
    with pa.ipc.new_stream(str(path), table.schema) as writer:
      writer.write_table(table)
  elif path.suffix in ('.csv', '.tsv'):
    with path.open('w', encoding='utf-8', newline='') as file:
      dialect = 'excel' if path.suffix == '.csv' else 'excel-tab'
      writer = csv.DictWriter(file, rows[0], dialect=dialect)
      writer.writeheader()
      writer.writerows(rows)  # A list is written as Python spells it.
  elif path.suffix == '.gz':
    path.write_bytes(gzip.compress(text.encode()))
  else:
    path.write_text(json.dumps(rows) if path.suffix == '.json' else text)
  return str(path)


def prepared(tmp_path, rows, name='a.jsonl', **settings):
  settings = dict(sequence=128, batch=2, chat_template=TEMPLATE) | settings
  path, test = (write(tmp_path / f'{x}{name}', rows) for x in ('', 'test_'))
  options = DataOptions(
    path=path, eval_path=test, cache_dir=str(tmp_path / 'cache'), **settings
  )
  data = TextData(options, 512)
  return data, data.prepare()[0]


def shown(data):
  known = tokenizer.load(data.options.tokenizer)
  return [x for y in data.held_out('test') for x in examples.marked(known, y)]


@pytest.mark.integration
@pytest.mark.parametrize('form', FORMS)
@pytest.mark.parametrize(
  'suffix', ['jsonl', 'jsonl.gz', 'json', 'csv', 'tsv', 'parquet', 'arrow']
)
def test_every_form_in_every_format(tmp_path, form, suffix):
  rows = [FORMS[form](*x) for x in PAIRS]
  data, _ = prepared(tmp_path, rows, f'a.{suffix}')
  assert sorted(shown(data)) == sorted(SHOWN)


def test_the_summary_names_fields_and_counts_losses(tmp_path):
  rows = [
    {'id': 1, 'messages': x}
    for x in (
      turns('q', 'a'),
      turns('q', 'a' * 200),  # Truncated.
      turns('q' * 200, 'a'),  # Its answer is out of reach.
      turns('q'),
    )
  ]
  data, summary = prepared(tmp_path, rows)
  assert re.search('used: messages.*ignored: id', summary)
  assert '2 truncated and 4 dropped' in summary  # Half are held out.
  assert 'data.sequence=128' in next(data.warnings())


def test_optional_fields_and_weights(tmp_path):
  row = dict(instruction='q', input='c', output='a', system='s')
  data, _ = prepared(tmp_path, [row | {'history': [['p', 'r']]}] * 4)
  assert set(shown(data)) == {
    '<system>s</><user>p</><assistant>⟦r</>⟧<user>q\n\nc</><assistant>⟦a</>⟧'
  }
  messages = turns('p', 'bad', 'q', 'a')
  messages[1]['weight'] = 0
  data, _ = prepared(tmp_path, [{'messages': messages}] * 4, 'b.jsonl')
  assert set(shown(data)) == {
    '<user>p</><assistant>bad</><user>q</><assistant>⟦a</>⟧'
  }


def test_any_two_fields_can_be_named(tmp_path):
  rows = [{'frage': q, 'antwort': a} for q, a in PAIRS]
  data, _ = prepared(tmp_path, rows, 'a.csv', field='frage+antwort')
  assert set(shown(data)) == SHOWN


@pytest.mark.integration
@pytest.mark.parametrize('style', chat_styles.STYLES)
def test_a_conversation_is_one_document_with_all_its_turns(tmp_path, style):
  chat_styles.write_tokenizer(tmp_path / 'model', style)
  rows = [{'messages': turns('the sea', 'a boat', 'what', 'harbor')}] * 20
  settings = dict(tokenizer=str(tmp_path / 'model'), chat_template='')
  data, _ = prepared(tmp_path, rows, sequence=256, **settings)
  template = chat_template.load(settings['tokenizer'])
  ids, mask = chat_styles.encode(template, rows[0]['messages'])
  batch = next(data.training(samples.Lease(0, 1, 0, -1), 0))
  tokens, documents = batch['tokens'][0], batch['documents'][0]
  assert documents.max() > 2  # Several conversations share a row.
  np.testing.assert_array_equal(tokens[:-1][documents == 2], ids)
  np.testing.assert_array_equal(batch['mask'][0, : len(ids) - 1], mask[1:])
  end = re.escape(chat_styles.END_OF_TURN[style])
  assert re.search(f'a boat{end}⟧.*⟦.*harbor{end}⟧', shown(data)[0], re.DOTALL)


@pytest.mark.parametrize('seed', range(5))
def test_packing_keeps_every_conversation_whole(seed):
  lengths = np.random.default_rng(seed).integers(2, 65, 200)
  given = [
    chat_rows.entries(np.full(n, k + 1, np.uint32), np.ones(n, bool))
    for k, n in enumerate(lengths)
  ]
  rows = chat_rows.packed(given, 64).reshape(-1, 64)
  assert rows.size < 1.1 * lengths.sum()
  batch = chat_rows.batch(list(rows), len(rows), 64)
  tokens, mask = batch['tokens'], batch['mask']
  assert np.bincount(tokens.ravel())[1:].tolist() == lengths.tolist()
  assert mask.sum() == np.sum(lengths - 1)
  assert np.all(tokens[:, 1:][mask] == tokens[:, :-1][mask])


def test_a_mixture_of_chat_and_text(tmp_path):
  chat = write(tmp_path / 'a.jsonl', [FORMS['alpaca'](*x) for x in PAIRS] * 5)
  rows = [{'text': f'#### {k} ####' * 9} for k in range(300)]
  text = write(tmp_path / 'b.jsonl', rows)
  mixture = f'1 {chat} name=chat, 1 {text} name=text'
  options = DataOptions(
    mixture=mixture, sequence=64, batch=16, chat_template=TEMPLATE
  )
  data = TextData(options, 256)
  batch = next(data.training(samples.Lease(0, 1, 0, -1), 0))
  is_text = np.any(batch['tokens'] == ord('#'), axis=1)
  assert 0 < is_text.sum() < 16
  assert batch['mask'][is_text].all()
  assert not np.any(batch['mask'] & (batch['tokens'][:, 1:] == ord('?')))


@pytest.mark.parametrize(
  ('row', 'settings', 'cause'),
  [
    ({'messages': turns('q', 'a')}, {'chat_template': ''}, 'chat template'),
    ({'messages': turns('q', 'a', names=('user', 'cat'))}, {}, "role 'cat'"),
    ({'messages': [{'role': 'user', 'said': 'q'}]}, {}, 'fields said'),
    ({'messages': turns([{'type': 'image'}], 'a')}, {}, 'image'),
    ({'messages': turns('q')}, {}, 'no conversation with an answer'),
    ({'messages': turns('q', 'a')}, {'chat_template': '{% for %}'}, 'template'),
    (
      {'messages': turns('q', 'a')},
      {'chat_template': '{{ messages.__class__.__mro__ }}'},
      'unsafe',
    ),
  ],
)
def test_bad_input_names_its_cause(tmp_path, row, settings, cause):
  with pytest.raises(UserError, match=cause):
    prepared(tmp_path, [row] * 3, **settings)


def test_another_template_or_length_is_not_served_from_the_cache(tmp_path):
  data, _ = prepared(tmp_path, [FORMS['messages'](*x) for x in PAIRS])
  changes = {}, {'sequence': 64}, {'chat_template': f'!{TEMPLATE}'}
  found = {
    token_cache.prepare(dataclasses.replace(data.options, **x)).fingerprint
    for x in changes
  }
  assert len(found) == 3


def test_a_complete_cache_needs_no_write_access(tmp_path, monkeypatch):
  data, _ = prepared(tmp_path, [FORMS['messages'](*x) for x in PAIRS])
  real_open = os.open

  def read_only(path, flags, *args, **kwargs):
    if 'cache' in str(path) and flags & (os.O_WRONLY | os.O_RDWR):
      raise PermissionError(13, 'Permission denied', path)
    return real_open(path, flags, *args, **kwargs)

  monkeypatch.setattr(os, 'open', read_only)  # Root ignores file modes.
  again = TextData(data.options, 512)
  again.prepare()
  assert set(shown(again)) == SHOWN
