"""Recognizes chat and instruction records by their fields, and reads them."""

from collections.abc import Mapping, Sequence
import re
from typing import NamedTuple

from diloco_jax.data.text.inputs import base
from diloco_jax.data.text.inputs import messages as messages_lib
from diloco_jax.data.text.inputs.base import Conversation
from diloco_jax.data.text.inputs.base import Message

_LISTS = ('messages', 'conversations', 'conversation')
_CHOSEN = ('chosen', 'chosen_response', 'chosen_messages')
_REJECTED = ('rejected', 'rejected_response', 'rejected_messages')
_PAIRS = (
  *(
    (x, y)
    for x in ('prompt', 'instruction', 'question', 'input')
    for y in _CHOSEN
  ),
  ('prompt', 'completion'),
  ('instruction', 'output'),
  ('instruction', 'response'),
  ('prompt', 'response'),
  ('prompt', 'completions'),
  ('instruction', 'completion'),
  ('question', 'completion'),
)
VERDICTS = '@label'  # Ends a `data.field` if a label of 0 marks a bad answer.
AMBIGUOUS = 'ambiguous'  # The note of a record whose label may be a class.
_CONTEXTS = ('input', 'context')  # Appended to an instruction.
_LABELS = ('label', 'labels', 'kto_tag')
_MEDIA = ('image', 'images', 'video', 'videos', 'audio', 'audios')
_OPTIONAL = (
  'system',
  'tools',
  'functions',
  'history',
  'chat_template_kwargs',
  *_CHOSEN,
  *_REJECTED,
  *_LABELS,
  *_MEDIA,
)


class Form(NamedTuple):
  """The fields that hold a conversation, as a file spells them."""

  required: tuple[str, ...]  # A list of messages, or a question and its answer.
  optional: Mapping[str, str]  # By their meaning.
  # Whether `data.field` makes a label of 0 a class. None: it does not say.
  has_classes: bool | None = None

  @property
  def fields(self) -> tuple[str, ...]:
    return (*self.required, *self.optional.values())


def recognize(fields: Sequence[str], field: str = '') -> Form | None:
  """Returns the form that `field` names, or else one that the fields have."""
  spelled = {x.strip().casefold(): x for x in fields}
  forms = [*((x,) for x in _LISTS), *_PAIRS, *((x,) for x in _CHOSEN)]
  has_classes = not field.endswith(VERDICTS) if field else None
  if field := field.removesuffix(VERDICTS):
    forms = [tuple(x.strip().casefold() for x in field.split('+', 1))]
  for names in forms:
    if all(x in spelled for x in names):
      extra = (
        (*_CONTEXTS, *_OPTIONAL) if names[0] == 'instruction' else _OPTIONAL
      )
      optional = {
        x: spelled[x] for x in extra if x in spelled and x not in names
      }
      return Form(tuple(spelled[x] for x in names), optional, has_classes)
  return None


def is_list_field(name: str) -> bool:
  return name.strip().casefold() in _LISTS


def _listed(value: object, name: str, where: str) -> list[object]:
  """Returns a list, which a cell of a table holds as JSON or as pandas wrote it."""
  value = messages_lib.parsed(value)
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
  return [messages_lib.without_nulls(x, ('arguments',)) for x in value]


def _messages(value: object, name: str, where: str) -> list[Message]:
  return [messages_lib.read(x, where) for x in _listed(value, name, where)]


def _turns(value: object, role: str, where: str) -> list[Message]:
  """Returns one side of a pair, which is text or already messages."""
  if isinstance(value, str) and re.match(
    r"""\[?\{['"](role|from|content)['"]""", value
  ):
    value = (
      messages_lib.parsed(value)
      if _are_messages(messages_lib.parsed(value))
      else value
    )
  if _are_messages(value):
    return _messages(value if isinstance(value, list) else [value], role, where)
  return [
    messages_lib.read(
      {'role': role, 'content': '' if value is None else value}, where
    )
  ]


def _are_messages(value: object) -> bool:
  return all(
    isinstance(x, Mapping)
    and str(x.get('role') or x.get('from')).strip().casefold()
    in messages_lib.ROLES
    for x in (value if isinstance(value, list) else [value])
  )


def _first(extra: Mapping[str, object], names: Sequence[str]) -> object:
  return next((extra[x] for x in names if extra.get(x) not in (None, '')), None)


def _sides(
  record: Mapping[str, object],
  form: Form,
  extra: Mapping[str, object],
  where: str,
) -> tuple[list[Message], list[Message], bool]:
  """Returns the prompt, the rest, and whether the rest is a preferred answer."""
  name, value = form.required[-1].strip().casefold(), record[form.required[-1]]
  asked, is_preferred = [], name in _CHOSEN
  if len(form.required) == 2:
    question = record[form.required[0]]
    contexts = [messages_lib.text(extra.get(x), where) for x in _CONTEXTS]
    if any(x.strip() for x in contexts):
      parts = [messages_lib.text(question, where), *contexts]
      question = '\n\n'.join(x for x in parts if x.strip())
    asked = _turns(question, 'user', where)
  elif not is_preferred:
    asked, value = (
      _messages(value, form.required[0], where),
      _first(extra, _CHOSEN),
    )
    if not isinstance(value, str | list | Mapping) or not is_list_field(name):
      return [], asked, False
    is_preferred = True
    while asked and asked[-1]['role'] == 'assistant':
      asked.pop()
  if (
    isinstance(value, list) and value and all(isinstance(x, str) for x in value)
  ):
    is_preferred |= name == 'output' and len(value) > 1  # They are ranked.
    value = value[0] if name == 'output' else '\n'.join(value)
  answer = _turns(value, 'assistant', where)
  if answer and answer[0]['role'] in (
    'system',
    'user',
  ):  # It repeats the prompt.
    other = _turns(_first(extra, _REJECTED), 'assistant', where)
    same = next((k for k, x in enumerate(answer) if [x] != other[k : k + 1]), 0)
    cut = same or max(
      k + 1 for k, x in enumerate(answer) if x['role'] in ('system', 'user')
    )
    asked, answer = answer[:cut], answer[cut:]
  if not any(x['content'] or 'tool_calls' in x for x in answer):
    answer = []  # The conversation is then dropped and counted.
  return asked, answer, is_preferred


def _verdict(extra: Mapping[str, object], form: Form) -> tuple[str, ...]:
  """Returns the notes of a record whose label marks a bad answer, and else ()."""
  labels = messages_lib.parsed(_first(extra, _LABELS))
  if isinstance(labels, list):  # One for each step, or else token ids.
    return ('bad',) * any(x is False for x in labels)
  is_number = type(labels) in (int, float)
  if not messages_lib.is_false(labels) or (is_number and form.has_classes):
    return ()
  is_verdict = _first(extra, ('label', 'labels')) is None or not is_number
  return (
    ('bad',) if is_verdict or form.has_classes is False else ('bad', AMBIGUOUS)
  )


def _tools(extra: Mapping[str, object], where: str) -> list[object]:
  listed = map(
    messages_lib.parsed,
    _listed(_first(extra, ('tools', 'functions')), 'tools', where),
  )
  return [
    {'type': 'function', 'function': x}
    if isinstance(x, Mapping) and 'name' in x
    else x
    for x in listed
  ]


def read(record: Mapping[str, object], form: Form, where: str) -> Conversation:
  """Returns a record's conversation. Raises UserError."""
  extra = {meaning: record[name] for meaning, name in form.optional.items()}
  if verdict := _verdict(extra, form):
    return Conversation(
      [], None, where, notes=verdict, field='+'.join(form.required)
    )
  try:
    asked, rest, is_preferred = _sides(record, form, extra, where)
  except messages_lib.UnusableError as e:
    return Conversation([], None, where, unusable=str(e))
  history: list[Message] = []
  for pair in _listed(extra.get('history'), 'history', where):
    if not (isinstance(pair, list) and len(pair) == 2):
      raise base.refusal(
        where, f'the history {pair!r:.60}', '[question, answer]'
      )
    for role, text in zip(('user', 'assistant'), pair, strict=True):
      history.append({'role': role, 'content': messages_lib.text(text, where)})
  if is_preferred:
    history, asked = [], history + asked
  messages = [*history, *({**x, 'weight': 0} for x in asked), *rest]
  system = messages_lib.text(extra.get('system'), where)
  if system and messages and messages[0]['role'] != 'system':
    messages.insert(0, {'role': 'system', 'content': system})
  variables = messages_lib.without_nulls(
    messages_lib.parsed(extra.get('chat_template_kwargs')) or {}
  )
  if not isinstance(variables, Mapping):
    raise base.refusal(
      where, f'the chat_template_kwargs {variables!r:.60}', 'an object'
    )
  notes = {
    'preferred': is_preferred,
    'repaired': any('\ufffd' in str(x['content']) for x in messages)
    and re.search(r'\\ud[89a-f]', repr(record)),
    'excluded': any(
      x['role'] == 'assistant'
      and (x.get('weight') == 0 or messages_lib.EXCLUDED in x)
      for x in rest
    ),
    'media': any(extra.get(x) not in (None, '', [], '[]') for x in _MEDIA),
  }
  refers = notes['media'] and re.search('<(image|video|audio)>', str(messages))
  return Conversation(
    messages,
    _tools(extra, where) or None,
    where,
    variables or None,
    tuple(k for k, x in notes.items() if x),
    'a message with an image or audio' if refers else '',
  )


def preferred_text(record: Mapping[str, object], form: Form) -> str:
  """Returns the chosen text of a preference pair that has no separate prompt."""
  name = form.required[0]
  value = record[name] if name.strip().casefold() in _CHOSEN else None
  return (
    value
    if isinstance(value, str) and not _are_messages(messages_lib.parsed(value))
    else ''
  )
