"""Chat tokens and masks against `transformers`; needs the extra `reference`."""

import copy
import dataclasses
import itertools
import json
import random

import numpy as np
import pytest

from diloco_jax.data.text import chat_template
from tests.data import chat_styles

pytestmark = [
  pytest.mark.slow,
  pytest.mark.untimed,
  pytest.mark.filterwarnings('default'),
]
SMOLLM2 = 'HuggingFaceTB/SmolLM2-135M-Instruct'
STYLES = (*chat_styles.STYLES, 'smollm2')
END_OF_TURN = chat_styles.END_OF_TURN | {'smollm2': '<|im_end|>'}


def chat(*texts, system=None):
  roles = itertools.cycle(('user', 'assistant'))
  turns = [dict(role=next(roles), content=x) for x in texts]
  return (
    turns if system is None else [dict(role='system', content=system), *turns]
  )


def random_chat(seed):
  rng = random.Random(seed)
  parts = [*chat_styles.WORDS, *' ' * 16, *'\n\n\n\n\t.?:<|7ü海😀']

  def text():
    return ''.join(rng.choices(parts, k=rng.choice((0, 1, 2, 6, 20))))

  texts = [text() for _ in range(2 * rng.randint(1, 4))]
  return chat(*texts, system=rng.choice((None, text())))


def calls(*cities, content=''):
  wanted = [
    dict(name='weather', arguments=dict(city=x, days=2)) for x in cities
  ]
  entries = [dict(type='function', function=x) for x in wanted]
  return dict(role='assistant', content=content, tool_calls=entries)


TURNS = ('what is a boat?', 'the sea carries it.', 'and a harbor?', 'Paris')
THOUGHT = '<think>\nthe sea\n</think>\n\n'
CHATS = {
  'one_turn': [chat(*TURNS[:2])],
  'turns': [chat(*TURNS), chat(*TURNS * 3)],
  'system': [chat(*TURNS * 2, system=x) for x in ('answer', ' a boat\n', '')],
  'ends_with_question': [chat(*TURNS[:3]), chat(*TURNS[:3], system='answer')],
  'unicode': [
    chat('😀 café?', '海 über 👩‍👩‍👧', '海', '😀', system='ü'),
    chat('cafe\u0301 ' * 9, 'u\u0308ber', 'a\u2028b', '\u00a0ß\u3000'),
  ],
  'whitespace': [
    chat(f'{x}the sea{x}', f'{x}a boat{x}', 'and', f'{x}Paris{x}')
    for x in (' ', '  ', '\n', '\n\n', '\t', ' \n ', '\r\n')
  ],
  'repeats': [chat(*['the sea'] * 4, system='the sea'), chat(*'aaaa')],
  'like_headers': [
    chat(x, x, 'and', f'a\n{x}b')
    for x in (
      'assistant',
      'assistant\n',
      'model\n',
      'user\n\n',
      '<|im',
      'INST]',
    )
  ],
  'like_jinja': [chat('{{ 1 }}', '{% generation %}', '{#', '{{ eos_token }}')],
  'empty': [
    chat('a', '', 'b', 'c'),
    chat('a', 'b', 'c', ''),
    chat('', 'a', '', ''),
    chat('a', ' ', 'b', '\n'),
  ],
  'thinks': [
    chat('a', THOUGHT + 'boat', 'b', THOUGHT + 'harbor'),
    chat('a', THOUGHT + 'boat', 'b', 'harbor'),
    chat('a', THOUGHT, 'b', THOUGHT),
    [
      *chat(*TURNS[:3]),
      dict(role='assistant', content='a', reasoning_content='b'),
    ],
  ],
  'random': [random_chat(seed) for seed in range(40)],
}
# The order of keys and the characters show which `tojson` is in use.
TOOLS = [
  dict(
    type='function',
    function=dict(
      name='weather',
      description="A city's weather in °C, if days < 3 & known.",
      parameters=dict(type='object', properties=dict(city=dict(type='string'))),
    ),
  )
]
RESULT = dict(role='tool', content='{"sky": "☀"}')
ANSWER = dict(role='assistant', content='the sun')
TOOL_CHATS = [
  chat(*TURNS),
  [*chat('weather?'), calls('Zürich')],
  [*chat('weather?', system='answer'), calls('<Paris>'), RESULT, ANSWER],
  [
    *chat('weather?'),
    calls('Paris', content=None),
    RESULT,
    ANSWER,
    *chat(*TURNS),
  ],
  [
    *chat('a'),
    calls('b', content=THOUGHT + 'c'),
    RESULT,
    calls('d'),
    RESULT,
    ANSWER,
  ],
]
PARALLEL_CALLS = [*chat('a'), calls('Paris', 'Rome'), RESULT, RESULT, ANSWER]


@dataclasses.dataclass
class Twins:
  """A tokenizer without and with generation tags; index by `tags`."""

  style: str
  paths: tuple[str, str]
  theirs: tuple

  def expected(self, messages, tools=None):
    plain, tagged = self.theirs
    ids = plain.apply_chat_template(messages, tools=tools, return_dict=False)
    found = tagged.apply_chat_template(
      messages, tools=tools, return_dict=True, return_assistant_tokens_mask=True
    )
    assert found['input_ids'] == ids
    return ids, [bool(x) for x in found['assistant_masks']]

  def supervised(self, ids, mask):
    """The text of each run of supervised tokens."""
    runs = itertools.groupby(zip(ids, mask, strict=True), lambda x: x[1])
    decode = self.theirs[0].decode
    return [decode([x for x, _ in run]) for inside, run in runs if inside]

  def check(self, template, messages, tools=None):
    wanted_ids, wanted_mask = self.expected(messages, tools)
    given = copy.deepcopy(messages)
    ids, mask = chat_styles.encode(template, given, tools=tools)
    assert given == messages
    assert ids.shape == mask.shape == (len(ids),)
    assert mask.dtype == np.bool_
    assert ids.tolist() == wanted_ids, messages
    wanted_text = self.supervised(wanted_ids, wanted_mask)
    assert self.supervised(wanted_ids, mask.tolist()) == wanted_text, messages
    assert mask.tolist() == wanted_mask, messages


def tag_smollm2(source):
  """Splits the one expression that prints a turn, to tag the answers."""
  before, rest = source.split("{{'<|im_start|>' + message['role']")
  _, after = rest.split('}}', 1)
  body = "{{ message.content + '<|im_end|>' }}"
  return (
    before + r"{{ '<|im_start|>' + message.role + '\n' }}"
    "{% if message.role == 'assistant' %}{% generation %}" + body
    + '{% endgeneration %}{% else %}' + body + r"{% endif %}{{ '\n' }}" + after
  )  # fmt: skip


@pytest.fixture(scope='module')
def twins(request, tmp_path_factory):
  load = pytest.importorskip('transformers').AutoTokenizer.from_pretrained
  style = request.param
  plain, tagged = (str(tmp_path_factory.mktemp(style)) for _ in range(2))
  if style == 'smollm2':
    original, twin = load(SMOLLM2), load(SMOLLM2)
    twin.chat_template = tag_smollm2(twin.chat_template)
    twin.save_pretrained(tagged)
    return Twins(style, (f'hf:{SMOLLM2}', tagged), (original, load(tagged)))
  chat_styles.write_tokenizer(plain, style)
  chat_styles.write_tokenizer(tagged, style, tags=True)
  return Twins(style, (plain, tagged), (load(plain), load(tagged)))


def styles(*names):
  return pytest.mark.parametrize('twins', names, indirect=True, scope='module')


with_and_without_tags = pytest.mark.parametrize(
  'tags', [False, True], ids=['plain', 'tagged']
)


def answers(style, messages):
  """What each answer should teach, by construction."""
  turns = [x for x in messages if x['role'] == 'assistant']
  for turn in turns:
    text = turn['content']
    if style in ('llama3', 'gemma', 'mistral'):
      text = text.strip()
    elif style == 'qwen3':
      thought = (
        'the sea' if THOUGHT in text else turn.get('reasoning_content', '')
      )
      text = text.removeprefix(THOUGHT).replace('u\u0308', 'ü')
      if turn is messages[-1]:
        text = f'<think>\n{thought}\n</think>\n\n' + text.lstrip('\n')
    yield text + END_OF_TURN[style]


@styles(*STYLES)
def test_the_reference_masks_the_answers(twins):
  for messages in itertools.chain(*CHATS.values()):
    found = twins.supervised(*twins.expected(messages))
    for got, text in zip(found, answers(twins.style, messages), strict=True):
      # A token is supervised if any of it is, so an answer that starts with
      # whitespace may take the header's newline with it.
      assert got == text or (text[0].isspace() and got == '\n' + text), messages


@styles('llama3', 'qwen3')
def test_the_reference_masks_calls_but_not_results(twins):
  messages = [*chat('weather?'), calls('Zürich'), RESULT, ANSWER]
  call, answer = twins.supervised(*twins.expected(messages, TOOLS))
  end = END_OF_TURN[twins.style]
  call = call.removeprefix('<tool_call>').removesuffix(end)
  call = json.loads(call.removesuffix('</tool_call>'))
  assert list(call.values()) == ['weather', dict(city='Zürich', days=2)]
  assert answer.removeprefix('<think>\n\n</think>\n\n') == 'the sun' + end


@styles(*chat_styles.STYLES)
def test_the_reference_is_small(twins):
  assert len(twins.theirs[0]) <= chat_styles.SIZE


@pytest.mark.parametrize('name', CHATS)
@with_and_without_tags
@styles(*STYLES)
def test_tokens_and_masks(twins, tags, name):
  template = chat_template.load(twins.paths[tags])
  for messages in CHATS[name]:
    twins.check(template, messages)


@pytest.mark.parametrize('tools', [None, TOOLS], ids=['unlisted', 'listed'])
@with_and_without_tags
@styles('llama3', 'qwen3')
def test_tool_calls(twins, tags, tools):
  template = chat_template.load(twins.paths[tags])
  for messages in TOOL_CHATS:
    twins.check(template, messages, tools)
  if twins.style == 'qwen3':
    twins.check(template, PARALLEL_CALLS, tools)


@with_and_without_tags
@styles(*STYLES)
def test_prompts(twins, tags):
  template = chat_template.load(twins.paths[tags])
  for messages in itertools.chain(*CHATS.values()):
    asked = messages if messages[-1]['role'] == 'user' else messages[:-1]
    wanted = twins.theirs[0].apply_chat_template(
      asked, add_generation_prompt=True, return_dict=False
    )
    assert template.prompt(asked) == wanted, asked
