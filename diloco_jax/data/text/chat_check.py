"""Finds what a chat template has left out of a conversation."""

from collections.abc import Iterator, Mapping
import json
import re

from diloco_jax.data.text.inputs import messages as messages_lib
from diloco_jax.data.text.inputs.base import Conversation
from diloco_jax.data.text.inputs.base import Message


def _letters(text: str) -> str:
  return re.sub(r'[\s\\]+', '', text).casefold()


def _holds(text: str, piece: object) -> bool:
  """A template may change spaces and case, and may write a piece as JSON."""
  piece = str(piece).strip()
  if piece in text:
    return True
  forms = (
    piece,
    repr(piece)[1:-1],
    *(json.dumps(piece, ensure_ascii=x)[1:-1] for x in (False, True)),
  )
  text = _letters(text)
  return any(_letters(x) in text for x in forms)


def _values(value: object) -> Iterator[object]:
  if isinstance(value, Mapping):
    value = [*value, *value.values()]
  if isinstance(value, list | tuple):
    for x in value:
      yield from _values(x)
  elif value is not None:
    yield value


def _thoughts_and_answer(message: Message) -> tuple[list[object], str]:
  thought, _, answer = str(message.get('content') or '').rpartition('</think>')
  thoughts = [
    thought.rpartition('<think>')[2],
    *map(message.get, messages_lib.REASONING),
  ]
  if messages_lib.calls_of(message):  # Text beside a call only leads up to it.
    thoughts, answer = [*thoughts, answer], ''
  return [x for x in thoughts if x and isinstance(x, str)], answer


def lost_target(message: Message, text: str) -> str:
  """Names the call or the answer of a message that is not in `text`, if any."""
  for call in messages_lib.calls_of(message):
    name, arguments = call['function']['name'], call['function']['arguments']
    if not all(
      _holds(text, x) for x in _values([name, messages_lib.parsed(arguments)])
    ):
      return f'the tool call {name[:60]}'
  answer = _thoughts_and_answer(message)[1]
  return '' if _holds(text, answer) else f'the answer {answer[:40]!r}'


def lost_context(conversation: Conversation, text: str) -> set[str]:
  """Returns the kinds of other content that are not in the rendering."""
  pieces: list[tuple[str, object]] = []
  for message in conversation.messages:
    role = message['role']
    if role != 'assistant':
      kind = 'system' if role in ('system', 'developer') else 'inputs'
      pieces.append((kind, message.get('content') or ''))
    elif message.get('weight') != 0:
      pieces += [('reasoning', x) for x in _thoughts_and_answer(message)[0]]
  for tool in conversation.tools or ():
    if isinstance(tool, Mapping) and isinstance(
      x := tool.get('function'), Mapping
    ):
      pieces.append(('tools', x.get('description') or x.get('name', '')))
  return {kind for kind, piece in pieces if not _holds(text, piece)}
