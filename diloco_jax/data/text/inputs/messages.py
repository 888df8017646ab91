"""Normalizes one message: its role, text, reasoning, tool calls and loss flags."""

import ast
from collections.abc import Mapping
import contextlib
import json
import re
from typing import TypedDict, cast

from diloco_jax.data.text.inputs import base
from diloco_jax.data.text.inputs.base import Message

REASONING = ('reasoning_content', 'thinking', 'reasoning')
EXCLUDED = 'excluded_ranges'  # Characters of the content that are not trained.
ROLES = {
  **{
    x: x
    for x in ('system', 'developer', 'user', 'assistant', 'tool', 'ipython')
  },
  **dict.fromkeys(
    (
      'gpt',
      'chatgpt',
      'bing',
      'bard',
      'model',
      'bot',
      'function_call',
      'tool_call',
    ),
    'assistant',
  ),
  **dict.fromkeys(
    ('observation', 'function', 'function_response', 'tool_response'), 'tool'
  ),
  'human': 'user',
}
_FLAGS = ('weight', 'loss_weight', 'train', 'training', 'loss', 'label')
_DETAILS = ('train_detail', 'training_detail')
_TEXTS = ('content', 'value', 'text')


class Function(TypedDict):
  """What a tool call asks for."""

  name: str
  arguments: object


class Call(TypedDict, total=False):
  """A tool call as `transformers` passes it to templates."""

  id: str
  type: str
  function: Function


def calls_of(message: Message) -> list[Call]:
  return cast(list[Call], message.get('tool_calls') or [])


def is_false(value: object) -> bool:
  """Returns whether a flag is off, also as a cell of a table spells it."""
  return str(value).strip().casefold() in ('false', '0', '0.0')


def parsed(value: object) -> object:
  """Reads text that holds JSON or what pandas wrote, and leaves other values."""
  if isinstance(value, str) and value.strip():
    with contextlib.suppress(ValueError, RecursionError):
      return json.loads(value, strict=False)
    with contextlib.suppress(
      ValueError, TypeError, SyntaxError, RecursionError, MemoryError
    ):
      return ast.literal_eval(value.strip())
  return value


def without_nulls(value: object, kept: tuple[str, ...] = ()) -> object:
  """Columnar formats give every object the fields that any of them has."""
  if isinstance(value, Mapping):
    return {
      k: x if k in kept else without_nulls(x, kept)
      for k, x in value.items()
      if x is not None
    }
  return (
    [without_nulls(x, kept) for x in value]
    if isinstance(value, list)
    else value
  )


def text(value: object, where: str) -> str:
  if isinstance(value, list):
    return str(read({'role': 'user', 'content': value}, where)['content'])
  if isinstance(value, (int, float)) and not isinstance(value, bool):
    value = str(value)
  return base.checked_text(value, 'content', where)


class UnusableError(Exception):
  """A record is well-formed, but what it means cannot be trained on."""


def _calls(value: object) -> list[Call]:
  found, value = [], parsed(value) or []
  for call in map(parsed, value if isinstance(value, list) else [value]):
    function = call.get('function', call) if isinstance(call, Mapping) else None
    if not isinstance(function, Mapping) or not isinstance(
      function.get('name'), str
    ):
      raise UnusableError(
        f'the tool call {call!r:.80}, which is no JSON object with a name'
      )
    key = next(
      (x for x in ('parameters', 'args', 'input') if x in function), ''
    )
    arguments = parsed(function.get('arguments', function.get(key)) or {})
    if isinstance(arguments, str) and arguments.lstrip().startswith('{'):
      raise UnusableError(
        f'the tool arguments {arguments!r:.80}, which are invalid JSON'
      )
    own = (
      Call(id=str(call['id']))
      if isinstance(call, Mapping) and call.get('id')
      else Call()
    )
    found.append(
      own
      | Call(
        type='function',
        function=Function(name=function['name'], arguments=arguments),
      )
    )
  return found


def _is_off(fields: Mapping[str, object]) -> bool:
  return (
    any(is_false(fields[x]) for x in _FLAGS if x in fields)
    or fields.get('masked') is True
  )


def _as_parts(call: object) -> list[object]:
  """Splits a turn of ShareGPT's role function_call, which may have other text."""
  calls, before = [call], ''
  if isinstance(call, str) and isinstance(parsed(call), str):
    pieces = re.split(r'(?s)<tool_call>(.*?)</tool_call>', call)
    if len(pieces) == 1:
      thought, end, rest = call.rpartition('</think>')
      pieces = [thought + end, rest]
    calls, before = [*pieces[1::2]], ''.join(pieces[::2]).strip()
  return [before, *({'type': 'tool_call', 'value': x} for x in calls)]


def _add_parts(
  fields: dict[str, object], parts: list[object], where: str
) -> None:
  """Sorts the parts of a content into the fields of its message."""
  content, ranges = '', []
  calls = _calls(
    fields.pop('tool_calls', None) or fields.pop('function_call', None)
  )
  for given in parts:
    part = given if isinstance(given, Mapping) else {'text': given}
    kind = str(part.get('type', 'text'))
    value = next((part[x] for x in (*_TEXTS, *REASONING) if x in part), None)
    if kind in ('tool_call', 'tool_use'):
      calls += _calls(value or part)
    elif kind in REASONING:
      fields[REASONING[0]] = text(fields.get(REASONING[0]), where) + text(
        value, where
      )
    elif value is not None and kind.endswith(
      ('text', 'tool_response', 'tool_result')
    ):
      start = len(content)
      content += (
        json.dumps(value, ensure_ascii=False, default=str)
        if isinstance(value, Mapping)
        else text(value, where)
      )
      ranges += [(start, len(content))] * _is_off(part)
      continue
    elif re.search('image|audio|video', f'{kind} {list(part)}'):
      raise base.refusal(where, 'a message with an image or audio', 'only text')
    else:
      raise base.refusal(
        where, f'the part {part!r:.80}', 'text, reasoning or a tool call'
      )
    if _is_off(part):
      fields['weight'] = 0
  ranges += _details(fields, len(content), where)
  fields['content'] = content
  # Templates only test whether these are there.
  fields |= {k: x for k, x in (('tool_calls', calls), (EXCLUDED, ranges)) if x}


def _details(
  fields: dict[str, object], length: int, where: str
) -> list[tuple[int, int]]:
  """Returns the ranges that axolotl's details do not list as trained."""
  listed = next((fields.pop(x) for x in _DETAILS if x in fields), None)
  if not isinstance(listed, list):
    return []
  try:
    trained = sorted(
      (int(x['begin_offset']), int(x['end_offset']) + 1)
      for x in listed
      if not _is_off(x)
    )
  except (KeyError, TypeError, ValueError, AttributeError) as e:
    raise base.refusal(
      where, f'the details {listed!r:.80}', 'begin_offset, end_offset and train'
    ) from e
  edges = [0, *(x for pair in trained for x in pair), length]
  return [(a, b) for a, b in zip(edges[::2], edges[1::2], strict=True) if a < b]


def read(value: object, where: str) -> Message:
  """Returns a message with a role and a content, and weight 0 if excluded.

  Raises:
    UserError: It is no message.
    UnusableError: A tool call in it is malformed.
  """
  fields = dict(value) if isinstance(value, Mapping) else {}
  role = fields.pop('role', None) or fields.pop('from', None)
  spelled = str(role).strip().casefold()
  if spelled not in ROLES:
    got = (
      'a message without a role' if role is None else f'the role {role!r:.40}'
    )
    raise base.refusal(where, got, 'system, user, assistant or tool')
  names = [x for x in _TEXTS if x in fields]
  if (
    not names
    and fields
    and not fields.keys() & {'tool_calls', 'function_call', *REASONING}
  ):
    got = f'a message with the fields {", ".join(map(str, fields))[:200]}'
    raise base.refusal(where, got, 'one with "content" or "value"')
  content = fields.pop(names[0]) if names else None
  is_null, content = content is None, '' if content is None else content
  parts = content if isinstance(content, list) else [content]
  if spelled.endswith('_call'):
    parts = _as_parts(content)
  elif ROLES[spelled] == 'tool' and not all(map(_is_part, parts)):
    parts = [json.dumps(content, ensure_ascii=False, default=str)]
  for name in REASONING:
    if isinstance(pieces := fields.get(name), list):
      reasoning = read({'role': 'user', 'content': pieces}, where)
      fields[name] = reasoning['content']
      fields |= {'weight': 0} if EXCLUDED in reasoning else {}
  _add_parts(fields, parts, where)
  if _is_off(fields) or fields.get(EXCLUDED) == [(0, len(fields['content']))]:
    fields['weight'] = 0
  has_answer = not is_null or any(map(fields.get, ('tool_calls', *REASONING)))
  if ROLES[spelled] == 'assistant' and not has_answer:
    fields['weight'] = 0
  return {**fields, 'role': ROLES[spelled]}


def _is_part(value: object) -> bool:
  """Tells the parts of a tool's result from a result that is data."""
  kinds = ('text', 'tool_response', 'tool_result', 'image', 'image_url')
  return isinstance(value, str) or (
    isinstance(value, Mapping) and value.get('type') in kinds
  )
