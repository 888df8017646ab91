"""Writes tool calls and reasoning in the form that a chat template expects."""

from collections.abc import Callable, Sequence
import contextlib
import itertools
import json
import re
from typing import NamedTuple

from diloco_jax.data.text.inputs import messages as messages_lib
from diloco_jax.data.text.inputs.base import Message
from diloco_jax.errors import UserError

# A template for models that have none, or none with tools.
CHATML = (
  '{{ bos_token if bos_token is defined and bos_token != eos_token }}'
  '{% if tools %}<|im_start|>system\nTools: {{ tools | tojson }}<|im_end|>\n'
  '{% endif %}{% for m in messages %}<|im_start|>{{ m.role }}\n'
  '{% if m.reasoning_content %}<think>{{ m.reasoning_content }}</think>'
  '{% endif %}{{ m.content }}{% for call in m.tool_calls or [] %}'
  '<tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}<|im_end|>\n'
  '{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}'
)


def _call(name: str, value: str) -> Message:
  function = {'name': name, 'arguments': {'k0k': value}}
  call = {
    'id': f'call_{ord(name[1]):024}',
    'type': 'function',
    'function': function,
  }
  return {'role': 'assistant', 'content': '', 'tool_calls': [call]}


# What a template makes of this shows how it writes calls and their results.
PROBE: list[Message] = [
  {'role': 'user', 'content': 'Q1q'},
  _call('F2f', 'V3v'),
  {'role': 'tool', 'content': 'R4r'},
  _call('F5f', 'V6v'),
  {'role': 'tool', 'content': 'R7r'},
  {'role': 'assistant', 'content': 'A8a'},
]
PROBE_TOOLS = [
  {
    'type': 'function',
    'function': {
      'name': 'T9t',
      'description': 'D',
      'parameters': {'type': 'object', 'properties': {}},
    },
  }
]


class Dialect(NamedTuple):
  """What a template needs of its messages."""

  reasoning: str = ''  # The field that it reads.
  links: bool = False  # It reads which call a result answers.
  short_ids: bool = False  # Of nine letters or digits.
  null_content: bool = False  # Beside calls.
  text_arguments: bool = False

  def written(self, messages: Sequence[Message]) -> list[Message]:
    """Returns normalized messages in this dialect."""
    found: list[Message] = []
    waiting: list[tuple[object, messages_lib.Call]] = []  # With the given ids.
    numbers = itertools.count(1)
    for given in messages:
      message = dict(given)
      thought = next(filter(None, map(given.get, messages_lib.REASONING)), None)
      if thought and self.reasoning:
        message[self.reasoning] = thought
      if calls := messages_lib.calls_of(given):
        waiting = [(x.get('id'), self._call(x, next(numbers))) for x in calls]
        message['tool_calls'] = [x for _, x in waiting]
        if self.null_content:
          message['content'] = given.get('content') or None
      elif given['role'] in ('tool', 'ipython') and waiting and self.links:
        ids, own = [x for x, _ in waiting], given.get('tool_call_id')
        message['tool_call_id'] = waiting.pop(
          ids.index(own) if own in ids else 0
        )[1]['id']
      found.append(message)
    return found

  def _call(self, given: messages_lib.Call, number: int) -> messages_lib.Call:
    call, arguments = given.copy(), given['function']['arguments']
    if self.text_arguments and not isinstance(arguments, str):
      call['function'] = given['function'] | {
        'arguments': json.dumps(arguments, ensure_ascii=False)
      }
    name = call.get('id', '')
    if (self.links and not name) or (
      self.short_ids and not re.fullmatch('[a-zA-Z0-9]{9}', name)
    ):
      call['id'] = f'call{number:05}'
    return call


def of(source: str, render: Callable[[Sequence[Message]], str]) -> Dialect:
  """Returns the first dialect in which a template renders a call properly."""
  fields = (
    x for x in messages_lib.REASONING if re.search(rf"""[.'"]{x}\b""", source)
  )
  plain = Dialect(next(fields, ''), 'tool_call_id' in source)
  for flags in itertools.product((False, True), repeat=3):
    dialect = Dialect(plain.reasoning, plain.links, *flags)
    with contextlib.suppress(UserError):
      text = render(dialect.written(PROBE[:2]))
      if 'V3v' in text and "{'k0k'" not in text:  # That is Python's notation.
        return dialect
  return plain
