"""The supervised text is what a chat file means, or the file is refused."""

import csv
import json

import pyarrow
import pyarrow.parquet
import pytest
import tokenizers

from diloco_jax.data.options import DataOptions
from diloco_jax.data.text import chat_dialect
from diloco_jax.data.text import chat_template
from diloco_jax.data.text import inputs
from diloco_jax.data.text import text_data
from diloco_jax.errors import UserError

CALLS = '{% for c in m.tool_calls or [] %}<call>{{ c.function.name }}<with>{{ c.function.arguments | tojson }}{% endfor %}'
ARGUMENTS = {
  'to': 'Tromsø\r\n"x"',
  'when': None,
  'code': '007',
  'n': [2**70, 1.0],
}
CALL = {'name': 'go', 'arguments': ARGUMENTS}
WRITTEN = f'<call>go<with>{json.dumps(ARGUMENTS, ensure_ascii=False)}'


def turns(body="{{ m.content or '' }}" + CALLS + '<end>'):
  return (
    '{% for m in messages %}<{{ m.role }}>'
    + body
    + '{% endfor %}{% if add_generation_prompt %}<assistant>{% endif %}'
  )


def say(content, role='assistant', **more):
  return {'role': role, 'content': content, **more}


ASK, GOOD, BAD = say('Well?', 'user'), say('good'), say('bad')


def write(folder, records, suffix='jsonl'):
  path = folder / f'a.{suffix}'
  if suffix == 'parquet':
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(records), path)
  elif suffix == 'csv':
    with path.open('w', newline='') as file:
      csv.writer(file).writerows([records[0], *(x.values() for x in records)])
  else:
    path.write_text('\n'.join(map(json.dumps, records)))
  return str(path)


def learned(path, source='', tokenizer='', field=''):
  template = chat_template.load(tokenizer, source or turns())
  chunks = inputs.read(inputs.find(path, '').train[0], field)
  encoded = template.tokenized(
    [
      template.rendered(x)
      for chunk in chunks
      for x in chunk.items
      if x.messages
    ]
  )
  decode = template.tokenizer.decode
  return ''.join(decode(ids[mask].tolist()) for ids, mask in encoded)


def warnings(folder, record, source, count=40, **more):
  records = [record] * count + [{'messages': [ASK, GOOD]}] * count
  options = DataOptions(
    path=write(folder, records),
    chat_template=source,
    cache_dir=str(folder / '.c'),
    sequence=512,
    **more,
  )
  return list(text_data.TextData(options, 256).warnings())


@pytest.mark.parametrize('suffix', ['jsonl', 'csv', 'parquet'])
@pytest.mark.parametrize(
  'records',
  [
    [
      {'prompt': 'Well?', 'completion': x, 'label': x == 'good'}
      for x in ('good', 'bad')
    ],
    [
      {'instruction': 'Well?', 'output': x, 'kto_tag': int(x == 'good')}
      for x in ('good', 'bad')
    ],
    [{'messages': [ASK, x], 'label': x is GOOD} for x in (GOOD, BAD)],
    [{'question': 'Well?', 'chosen': 'good', 'rejected': 'bad'}],
    [
      {
        'instruction': 'Well?',
        'chosen_response': 'good',
        'rejected_response': 'bad',
      }
    ],
    [{'prompt': [ASK, BAD, ASK], 'chosen': [GOOD], 'rejected': [BAD]}],
    [{'prompt': 'Well?', 'chosen': [ASK, GOOD], 'rejected': [ASK, BAD]}],
    [
      {
        'chosen_messages': [ASK, BAD, ASK, GOOD],
        'rejected_messages': [ASK, BAD, ASK, BAD],
      }
    ],
    [{'conversations': [ASK, BAD, ASK], 'chosen': GOOD, 'rejected': BAD}],
    *(
      [{'messages': [ASK, BAD | {k: x}, ASK, GOOD]}]
      for k, x in {
        'train': False,
        'training': False,
        'loss_weight': 0.0,
      }.items()
    ),
    [
      {
        'messages': [
          ASK,
          say(
            'badgood',
            train_detail=[
              {'begin_offset': 0, 'end_offset': 2, 'train': False},
              {'begin_offset': 3, 'end_offset': 6, 'train': True},
            ],
          ),
        ]
      }
    ],
    [
      {
        'messages': [
          say([{'type': 'text', 'value': 'Well?'}], 'user'),
          say(
            [
              {'type': 'text', 'value': 'bad', 'weight': 0},
              {'type': 'text', 'value': 'good'},
            ]
          ),
        ]
      }
    ],
  ],
)
def test_only_the_good_answer_is_supervised(tmp_path, records, suffix):
  assert learned(write(tmp_path, records, suffix)) == 'good<end>'


def test_a_label_of_0_must_be_declared_a_verdict_or_a_class(tmp_path):
  records = [
    {'prompt': 'Well?', 'completion': x, 'label': int(x == 'good')}
    for x in ('good', 'bad')
  ]
  with pytest.raises(UserError, match='@label'):
    warnings(tmp_path, records[1], turns())
  path = write(tmp_path, records)
  assert learned(path, field='prompt+completion@label') == 'good<end>'
  assert 'bad<end>' in learned(path, field='prompt+completion')


def test_ranked_outputs_labeled_steps_and_class_labels(tmp_path):
  records = [
    {'instruction': 'Well?', 'output': ['good', 'bad']},
    {
      'prompt': 'Well?',
      'completions': ['good', 'bad'],
      'labels': [True, False],
    },
  ]
  assert learned(write(tmp_path, records)) == 'good<end>'
  assert (
    learned(
      write(tmp_path, [{'q': 'Well?', 'a': 'good', 'label': 0}]), field='q+a'
    )
    == 'good<end>'
  )


@pytest.mark.parametrize(
  'source',
  [
    turns(),
    turns().replace(' | tojson', ''),
    turns().replace(
      '<call>', "{{ raise_exception('id') if c.id | length != 9 }}<call>"
    ),
  ],
)
@pytest.mark.parametrize(
  'message',
  [
    say(
      None,
      tool_calls=[
        {
          'id': 'call_1',
          'function': CALL | {'arguments': json.dumps(ARGUMENTS)},
        }
      ],
    ),
    say('', tool_calls=[CALL]),
    say(None, function_call=CALL),
    {'from': 'function_call', 'value': json.dumps([CALL])},
    {
      'from': 'function_call',
      'value': f'<tool_call>{json.dumps(CALL)}</tool_call>',
    },
    say([{'type': 'tool_call', 'value': json.dumps(CALL)}]),
  ],
)
def test_a_call_keeps_its_values(tmp_path, message, source):
  path = write(
    tmp_path,
    [{'messages': [ASK, message, say({'ok': 1}, 'observation'), GOOD]}],
  )
  assert learned(path, source) == f'{WRITTEN}<end>good<end>'


@pytest.mark.parametrize(
  ('source', 'end'),
  [
    (
      turns(
        '{% if m.tool_calls %}'
        + CALLS
        + '<sent>{% else %}{{ m.content }}<end>{% endif %}'
      ),
      '<sent>',
    ),
    (
      "{% for m in messages %}{% if m.role == 'assistant' %}{{ m.content }}"
      + CALLS
      + '<end>{% else %}<{{ m.role }}>{{ m.content }}</{{ m.role }}>{% endif %}{% endfor %}',
      '<end>',
    ),
  ],
)
def test_a_call_with_special_tokens_is_supervised_whole(tmp_path, source, end):
  made = tokenizers.ByteLevelBPETokenizer()
  made.train_from_iterator([''], vocab_size=256, show_progress=False)
  made.add_tokens(['<call>', '<with>', '<sent>', '<end>', '<tool>', '</tool>'])
  made.save(str(tmp_path / 'tokenizer.json'))
  round_trip = say('', tool_calls=[CALL, CALL]), say('result', 'tool')
  path = write(tmp_path, [{'messages': [ASK, *round_trip * 2, GOOD]}])
  assert (
    learned(path, source, str(tmp_path / 'tokenizer.json'))
    == (WRITTEN * 2 + end) * 2 + 'good<end>'
  )


@pytest.mark.parametrize(
  ('record', 'cause'),
  [
    (
      {'messages': [ASK, say('', tool_calls=[CALL])]},
      'the tool call go, which .* leaves out; .*chatml',
    ),
    ({'messages': [ASK, say('much too long')]}, "the answer 'much too long'"),
    (
      {'messages': [ASK, say('', tool_calls=[CALL | {'arguments': '{"a": '}])]},
      'invalid JSON',
    ),
    (
      {'messages': [say('<image>?', 'user'), GOOD], 'images': ['a.png']},
      'an image',
    ),
  ],
)
def test_a_lost_target_is_refused_or_skipped(tmp_path, record, cause):
  source = turns('{{ m.content[:9] }}<end>')
  with pytest.raises(UserError, match=f'line 1: .*{cause}.*skip_unusable'):
    warnings(tmp_path, record, source)
  (line,) = warnings(tmp_path, record, source, skip_unusable=True)
  assert line.startswith('40 conversations') and 'left out' in line


def test_lost_context_is_counted(tmp_path):
  record = {
    'system': 'Be brief.',
    'tools': [{'name': 'swim'}],
    'messages': [ASK, say('good', thinking='Hm.')],
  }
  lines = warnings(
    tmp_path,
    record,
    turns().replace('in messages', "in messages if m.role != 'system'"),
  )
  for line, kind in zip(
    lines, ('reasoning', 'system prompt', 'tool definitions'), strict=True
  ):
    assert line.startswith('40 conversations') and kind in line
  assert not warnings(tmp_path, record, chat_dialect.CHATML)


def test_a_record_sets_the_variables_of_the_template(tmp_path):
  path = write(
    tmp_path, [{'messages': [ASK, GOOD], 'chat_template_kwargs': {'mark': '!'}}]
  )
  assert (
    learned(
      path, turns("{{ m.content }}{{ mark if m.role == 'assistant' }}<end>")
    )
    == 'good!<end>'
  )


def test_too_few_conversations_are_named_as_the_cause(tmp_path):
  with pytest.raises(
    UserError, match='2 conversations, which fill only one row'
  ):
    warnings(tmp_path, {'messages': [ASK, GOOD]}, turns(), count=1)
