"""Small tokenizer folders with chat templates in well-known styles."""

import functools
import json
import pathlib

import tokenizers
from tokenizers import decoders
from tokenizers import models
from tokenizers import normalizers
from tokenizers import pre_tokenizers
from tokenizers import processors
from tokenizers import trainers

from diloco_jax.data.text.inputs import messages as messages_lib
from diloco_jax.data.text.inputs.base import Conversation

STYLES = ('chatml', 'llama3', 'qwen3', 'gemma', 'mistral')
SIZE = 512
END_OF_TURN = {
  'chatml': '<|im_end|>',
  'llama3': '<|eot_id|>',
  'qwen3': '<|im_end|>',
  'gemma': '<end_of_turn>',
  'mistral': '</s>',
}
WORDS = (
  'the', 'sea', 'carries', 'every', 'boat', 'to', 'a', 'harbor', 'and', 'what',
  'is', 'your', 'answer', 'user', 'assistant', 'system', 'model', 'tool',
  'name', 'weather', 'in', 'Paris', 'think', 'café', 'über',
)  # fmt: skip

# In the templates, the lines BEGIN and END stand for the generation tags.
_CHATML = r"""
{%- if messages[0].role != 'system' %}
  {{- '<|im_start|>system\nYou answer briefly.<|im_end|>\n' }}
{%- endif %}
{%- for turn in messages %}
  {{- '<|im_start|>' + turn.role + '\n' }}
  {%- if turn.role == 'assistant' %}
    BEGIN
    {{- turn.content + '<|im_end|>' }}
    END
  {%- else %}
    {{- turn.content + '<|im_end|>' }}
  {%- endif %}
  {{- '\n' }}
{%- endfor %}
{%- if add_generation_prompt %}
  {{- '<|im_start|>assistant\n' }}
{%- endif %}
"""

_LLAMA3 = r"""
{%- macro header(role) %}
  {{- '<|start_header_id|>' + role + '<|end_header_id|>\n\n' }}
{%- endmacro %}
{%- set has_system = messages[0].role == 'system' %}
{{- bos_token + header('system') }}
{%- if tools %}
  {{- 'Environment: ipython\n' }}
{%- endif %}
{{- 'Date: ' + date_string | default('1 May 2024') + '\n\n' }}
{%- for tool in tools or [] %}
  {{- tool | tojson(indent=2) + '\n\n' }}
{%- endfor %}
{%- if has_system %}
  {{- messages[0].content | trim }}
{%- endif %}
{{- '<|eot_id|>' }}
{%- for turn in (messages[1:] if has_system else messages) %}
  {%- if turn.role == 'assistant' %}
    {{- header('assistant') }}
    BEGIN
    {%- if 'tool_calls' in turn %}
      {%- if turn.tool_calls | length != 1 %}
        {{- raise_exception('A turn must hold exactly one tool call.') }}
      {%- endif %}
      {%- set wanted = turn.tool_calls[0].function %}
      {{- {'name': wanted.name, 'parameters': wanted.arguments} | tojson }}
    {%- else %}
      {{- turn.content | trim }}
    {%- endif %}
    {{- '<|eot_id|>' }}
    END
  {%- elif turn.role in ('tool', 'ipython') %}
    {{- header('ipython') + turn.content | tojson + '<|eot_id|>' }}
  {%- else %}
    {{- header(turn.role) + turn.content | trim + '<|eot_id|>' }}
  {%- endif %}
{%- endfor %}
{%- if add_generation_prompt %}
  {{- header('assistant') }}
{%- endif %}
"""

_QWEN3 = r"""
{%- set has_system = messages[0].role == 'system' %}
{%- if has_system or tools %}
  {{- '<|im_start|>system\n' + (messages[0].content if has_system else '') }}
  {%- if tools %}
    {{- ('\n\n' if has_system else '') + '<tools>\n' }}
    {%- for tool in tools %}
      {{- tool | tojson + '\n' }}
    {%- endfor %}
    {{- '</tools>\nPut each call between <tool_call> and </tool_call>.' }}
  {%- endif %}
  {{- '<|im_end|>\n' }}
{%- endif %}
{%- set last = namespace(question=-1) %}
{%- for turn in messages %}
  {%- if turn.role == 'user' %}
    {%- set last.question = loop.index0 %}
  {%- endif %}
{%- endfor %}
{%- for turn in messages %}
  {%- if turn.role == 'assistant' %}
    {%- set parts = (turn.content or '').split('</think>') %}
    {%- set answer = parts[-1].lstrip('\n') if parts[1:] else parts[0] %}
    {%- set inline = parts[0].split('<think>')[-1] if parts[1:] else '' %}
    {%- set thought = (turn.reasoning_content or inline).strip('\n') %}
    {%- set thinks = loop.index0 > last.question and (loop.last or thought) %}
    {{- '<|im_start|>assistant\n' }}
    BEGIN
    {%- if thinks %}
      {{- '<think>\n' + thought + '\n</think>\n\n' + answer.lstrip('\n') }}
    {%- else %}
      {{- answer }}
    {%- endif %}
    {%- for entry in turn.tool_calls or [] %}
      {%- set wanted = entry.function %}
      {{- ('\n' if answer or not loop.first else '') + '<tool_call>\n' }}
      {{- {'name': wanted.name, 'arguments': wanted.arguments} | tojson }}
      {{- '\n</tool_call>' }}
    {%- endfor %}
    {{- '<|im_end|>' }}
    END
    {{- '\n' }}
  {%- elif turn.role == 'tool' %}
    {%- if loop.first or loop.previtem.role != 'tool' %}
      {{- '<|im_start|>user' }}
    {%- endif %}
    {{- '\n<tool_response>\n' + turn.content + '\n</tool_response>' }}
    {%- if loop.last or loop.nextitem.role != 'tool' %}
      {{- '<|im_end|>\n' }}
    {%- endif %}
  {%- elif not (loop.first and has_system) %}
    {{- '<|im_start|>' + turn.role + '\n' + turn.content + '<|im_end|>\n' }}
  {%- endif %}
{%- endfor %}
{%- if add_generation_prompt %}
  {{- '<|im_start|>assistant\n' }}
  {%- if enable_thinking is false %}
    {{- '<think>\n\n</think>\n\n' }}
  {%- endif %}
{%- endif %}
"""

_GEMMA = r"""
{%- set has_system = messages[0].role == 'system' %}
{{- bos_token }}
{%- for turn in (messages[1:] if has_system else messages) %}
  {%- if turn.role != loop.cycle('user', 'assistant') %}
    {{- raise_exception('The user and the assistant must alternate.') }}
  {%- endif %}
  {%- if turn.role == 'assistant' %}
    {{- '<start_of_turn>model\n' }}
    BEGIN
    {{- turn.content | trim + '<end_of_turn>' }}
    END
  {%- else %}
    {{- '<start_of_turn>user\n' }}
    {%- if loop.first and has_system %}
      {{- messages[0].content + '\n\n' }}
    {%- endif %}
    {{- turn.content | trim + '<end_of_turn>' }}
  {%- endif %}
  {{- '\n' }}
{%- endfor %}
{%- if add_generation_prompt %}
  {{- '<start_of_turn>model\n' }}
{%- endif %}
"""

# It has no generation prompt: the answer follows [/INST].
_MISTRAL = r"""
{%- set has_system = messages[0].role == 'system' %}
{{- bos_token }}
{%- for turn in (messages[1:] if has_system else messages) %}
  {%- if turn.role != loop.cycle('user', 'assistant') %}
    {{- raise_exception('The user and the assistant must alternate.') }}
  {%- endif %}
  {%- if turn.role == 'assistant' %}
    BEGIN
    {{- ' ' + turn.content | trim + eos_token }}
    END
  {%- else %}
    {{- '[INST] ' }}
    {%- if has_system and loop.revindex <= 2 %}
      {{- messages[0].content + '\n\n' }}
    {%- endif %}
    {{- turn.content + '[/INST]' }}
  {%- endif %}
{%- endfor %}
"""

_TEMPLATES = dict(
  chatml=_CHATML, llama3=_LLAMA3, qwen3=_QWEN3, gemma=_GEMMA, mistral=_MISTRAL
)
_NAMED = {
  'chatml': dict(
    bos_token='<|im_start|>', eos_token='<|im_end|>', pad_token='<|endoftext|>'
  ),
  'llama3': dict(bos_token='<|begin_of_text|>', eos_token='<|eot_id|>'),
  'qwen3': dict(
    bos_token=None, eos_token='<|im_end|>', pad_token='<|endoftext|>'
  ),
  'gemma': dict(
    bos_token='<bos>', eos_token='<eos>', pad_token='<pad>', unk_token='<unk>'
  ),
  'mistral': dict(bos_token='<s>', eos_token='</s>', unk_token='<unk>'),
}
_SPECIAL = {
  'chatml': '<|endoftext|> <|im_start|> <|im_end|>',
  'llama3': '<|begin_of_text|> <|end_of_text|> <|start_header_id|>'
  ' <|end_header_id|> <|eot_id|>',
  'qwen3': '<|endoftext|> <|im_start|> <|im_end|>',
  'gemma': '<pad> <eos> <bos> <unk> <start_of_turn> <end_of_turn>',
  'mistral': '<unk> <s> </s> [INST] [/INST]',
}
# Qwen3 has these as added tokens that are not special.
_MARKUP = ('think', 'tool_call', 'tool_response')
# Unlike the default pattern, it keeps consecutive newlines in one word.
_WORD = r' ?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+\n*|\s*\n+|\s+(?!\S)|\s+'


def template(style, *, tags=False):
  """Returns the Jinja source of a style."""
  marks = {'BEGIN': '{%- generation %}', 'END': '{%- endgeneration %}'}
  lines = _TEMPLATES[style].strip().splitlines()
  kept = [x for x in lines if tags or x.strip() not in marks]
  return '\n'.join(marks.get(x.strip(), x) for x in kept)


def corpus():
  """Returns texts from which merges of words and of whitespace are learned."""
  gaps = (' ', ' ', ' ', '\n', ' ', '  ', '. ', '\n\n', ' ', '\n\n\n', '?\n')
  return [
    ''.join(
      WORDS[(i + i * j + j * j) % len(WORDS)] + gaps[(i + j) % len(gaps)]
      for j in range(8)
    )
    + str(i * 37 % 120)
    for i in range(300)
  ]


def _byte_level(style, special):
  made = tokenizers.Tokenizer(models.BPE())
  made.decoder = decoders.ByteLevel()
  made.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
  if style != 'chatml':
    made.pre_tokenizer = pre_tokenizers.Sequence(
      [
        pre_tokenizers.Split(tokenizers.Regex(_WORD), 'isolated'),
        pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False),
      ]
    )
  markup = []
  if style == 'qwen3':
    made.normalizer = normalizers.NFC()
    markup = [f'<{slash}{x}>' for x in _MARKUP for slash in ('', '/')]
  trainer = trainers.BpeTrainer(
    vocab_size=SIZE - len(special) - len(markup),
    initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
    show_progress=False,
  )
  made.train_from_iterator(corpus(), trainer)
  made.add_special_tokens(special)
  made.add_tokens([tokenizers.AddedToken(x, normalized=False) for x in markup])
  return made


def _metaspace(style, special):
  draft = tokenizers.Tokenizer(models.BPE())
  draft.pre_tokenizer = pre_tokenizers.Sequence(
    [
      pre_tokenizers.Split(tokenizers.Regex(r'\n+'), 'isolated'),
      pre_tokenizers.Metaspace(prepend_scheme='never'),
    ]
  )
  trainer = trainers.BpeTrainer(
    vocab_size=SIZE,
    special_tokens=[*special, *(f'<0x{x:02X}>' for x in range(256))],
    show_progress=False,
  )
  draft.train_from_iterator(corpus(), trainer)
  # A new tokenizer, because the bytes must not remain added tokens.
  learned = json.loads(draft.to_str())['model']
  merges = [tuple(x) for x in learned['merges']]
  made = tokenizers.Tokenizer(
    models.BPE(learned['vocab'], merges, unk_token='<unk>', byte_fallback=True)
  )
  scheme = 'first' if style == 'mistral' else 'never'
  made.pre_tokenizer = pre_tokenizers.Metaspace('▁', scheme, split=False)
  steps = [decoders.Replace('▁', ' '), decoders.ByteFallback(), decoders.Fuse()]
  if style == 'mistral':
    steps.append(decoders.Strip(' ', left=1))
  made.decoder = decoders.Sequence(steps)
  made.add_special_tokens(special)
  return made


@functools.cache
def _tokenizer_json(style):
  train = _metaspace if style in ('gemma', 'mistral') else _byte_level
  made = train(style, _SPECIAL[style].split())
  if style in ('llama3', 'gemma', 'mistral'):
    begin = _NAMED[style]['bos_token']
    made.post_processor = processors.TemplateProcessing(
      single=[begin, '$A'], special_tokens=[(begin, made.token_to_id(begin))]
    )
  return made.to_str()


def write_tokenizer(folder, style, *, tags=False) -> None:
  """Writes a Hugging Face tokenizer folder of at most SIZE tokens.

  Args:
    folder: Created if it is missing.
    style: One of STYLES.
    tags: Whether generation tags enclose what follows each assistant header,
      up to and including the end of turn. The rendered text is the same.
  """
  folder = pathlib.Path(folder)
  folder.mkdir(parents=True, exist_ok=True)
  (folder / 'tokenizer.json').write_text(_tokenizer_json(style), 'utf-8')
  config = dict(
    tokenizer_class='PreTrainedTokenizerFast',
    clean_up_tokenization_spaces=False,
    **_NAMED[style],
  )
  source = template(style, tags=tags)
  if style in ('qwen3', 'gemma'):
    (folder / 'chat_template.jinja').write_text(source, 'utf-8')
  else:
    config['chat_template'] = source
  (folder / 'tokenizer_config.json').write_text(json.dumps(config, indent=2))


def encode(template, messages, tools=None):
  """Returns the token ids of a conversation, and which are supervised."""
  read = []
  for message in messages:
    given = {k: x for k, x in message.items() if x is not None}
    read.append(messages_lib.read(given, 'test'))
    # Reading normalizes line endings, which `transformers` keeps.
    text = given.get('content')
    if isinstance(text, str) and given.get('role') == read[-1]['role']:
      read[-1] = {**read[-1], 'content': text}
  rendered = template.rendered(Conversation(read, tools, 'test'))
  return template.tokenized([rendered])[0]
