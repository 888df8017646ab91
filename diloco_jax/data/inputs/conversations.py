"""Recognizes chat and instruction records by their fields, and reads them."""

import ast
from collections.abc import Mapping, Sequence
import contextlib
import json
from typing import NamedTuple

from diloco_jax.data.inputs import base
from diloco_jax.data.inputs.base import Conversation
from diloco_jax.data.inputs.base import Message

_LISTS = ('messages', 'conversations', 'conversation')
_PAIRS = (
  ('prompt', 'completion'),
  ('instruction', 'output'),
  ('instruction', 'response'),
  ('prompt', 'response'),
)
_CONTEXTS = ('input', 'context')  # Appended to an instruction.
_OPTIONAL = ('system', 'tools', 'history')
_ROLES = {
  **{
    x: x
    for x in ('system', 'developer', 'user', 'assistant', 'tool', 'ipython')
  },
  **dict.fromkeys(
    ('gpt', 'chatgpt', 'bing', 'bard', 'model', 'bot'), 'assistant'
  ),
  'human': 'user',
  'function_call': 'assistant',
  'observation': 'tool',
  'function': 'tool',
}


class Form(NamedTuple):
  """The fields that hold a conversation, as a file spells them."""

  required: tuple[str, ...]  # A list of messages, or a question and its answer.
  optional: Mapping[str, str]  # By their meaning.

  @property
  def fields(self) -> tuple[str, ...]:
    return (*self.required, *self.optional.values())


def recognize(fields: Sequence[str], field: str = '') -> Form | None:
  """Returns the form that `field` names, or else one that the fields have."""
  spelled = {x.strip().casefold(): x for x in fields}
  forms = [*((x,) for x in _LISTS), *_PAIRS]
  if field:
    forms = [tuple(x.strip().casefold() for x in field.split('+', 1))]
  for names in forms:
    if all(x in spelled for x in names):
      extra = (
        (*_CONTEXTS, *_OPTIONAL) if names[0] == 'instruction' else _OPTIONAL
      )
      optional = {
        x: spelled[x] for x in extra if x in spelled and x not in names
      }
      return Form(tuple(spelled[x] for x in names), optional)
  return None


def is_list_field(name: str) -> bool:
  return name.strip().casefold() in _LISTS


def _without_nulls(value: object) -> object:
  """Columnar formats give every message the fields that any of them has."""
  if isinstance(value, Mapping):
    return {k: _without_nulls(x) for k, x in value.items() if x is not None}
  return (
    [_without_nulls(x) for x in value] if isinstance(value, list) else value
  )


def _listed(value: object, name: str, where: str) -> list[object]:
  """Returns a list, which a cell of a table holds as JSON or as pandas wrote it."""
  if isinstance(value, str) and value.strip():
    try:
      value = json.loads(value, strict=False)
    except (ValueError, RecursionError):
      with contextlib.suppress(
        ValueError, SyntaxError, RecursionError, MemoryError
      ):
        value = ast.literal_eval(value.strip())
  if not value or (isinstance(value, str) and not value.strip()):
    return []
  if isinstance(value, Mapping) and all(
    isinstance(x, list) for x in value.values()
  ):
    # The library `datasets` can store a list of messages as lists of fields.
    rows = zip(*value.values(), strict=False)
    value = [dict(zip(value, row, strict=True)) for row in rows]
  if not isinstance(value, list):
    got = f'a value of type {type(value).__name__}'
    raise base.refusal(where, got, f'a list in the field "{name}"')
  return [_without_nulls(x) for x in value]


def _content(value: object, where: str) -> str:
  if isinstance(value, list):  # The parts of a multimodal message.
    parts = [x.get('text') if isinstance(x, Mapping) else x for x in value]
    if not all(isinstance(x, str) for x in parts):
      raise base.refusal(where, 'a message with an image or audio', 'only text')
    value = ''.join(map(str, parts))
  if isinstance(value, (int, float)) and not isinstance(value, bool):
    value = str(value)
  return base.checked_text(value, 'content', where)


def _message(value: object, where: str) -> Message:
  fields = dict(value) if isinstance(value, Mapping) else {}
  role = fields.pop('role', None) or fields.pop('from', None)
  known = _ROLES.get(str(role).strip().casefold())
  if known is None:
    got = (
      'a message without a role' if role is None else f'the role {role!r:.40}'
    )
    raise base.refusal(where, got, 'system, user, assistant or tool')
  names = [x for x in ('content', 'value', 'text') if x in fields]
  if not names and fields and 'tool_calls' not in fields:
    got = f'a message with the fields {", ".join(map(str, fields))[:200]}'
    raise base.refusal(where, got, 'one with "content" or "value"')
  content = _content(fields.pop(names[0]) if names else '', where)
  if not fields.get('tool_calls'):  # Templates only test whether it is there.
    fields.pop('tool_calls', None)
  return {**fields, 'role': known, 'content': content}


def _turns(value: object, role: str, name: str, where: str) -> list[Message]:
  """Returns one side of a pair, which is text or already a list of messages."""
  if isinstance(value, list) and all(isinstance(x, Mapping) for x in value):
    return [_message(x, where) for x in _listed(value, name, where)]
  return [{'role': role, 'content': _content(value, where)}]


def read(record: Mapping[str, object], form: Form, where: str) -> Conversation:
  """Returns a record's conversation. Raises UserError."""
  extra = {meaning: record[name] for meaning, name in form.optional.items()}
  first = form.required[0]
  if len(form.required) == 1:
    messages = [
      _message(x, where) for x in _listed(record[first], first, where)
    ]
  else:
    question = record[first]
    contexts = [_content(extra.get(x), where) for x in _CONTEXTS]
    if any(x.strip() for x in contexts):
      parts = [_content(question, where), *contexts]
      question = '\n\n'.join(x for x in parts if x.strip())
    asked = _turns(question, 'user', first, where)
    answer = _turns(record[form.required[1]], 'assistant', first, where)
    if not any(x['content'] or 'tool_calls' in x for x in answer):
      answer = []  # The conversation is then dropped and counted.
    messages = [{**x, 'weight': 0} for x in asked] + answer
  history: list[Message] = []
  for pair in _listed(extra.get('history'), 'history', where):
    if not (isinstance(pair, list) and len(pair) == 2):
      raise base.refusal(
        where, f'the history {pair!r:.60}', '[question, answer]'
      )
    for role, text in zip(('user', 'assistant'), pair, strict=True):
      history.append({'role': role, 'content': _content(text, where)})
  messages = history + messages
  system = _content(extra.get('system'), where)
  if system and messages and messages[0]['role'] != 'system':
    messages.insert(0, {'role': 'system', 'content': system})
  tools = _listed(extra.get('tools'), 'tools', where)
  return Conversation(messages, tools or None, where)
