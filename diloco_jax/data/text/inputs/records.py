"""Takes the text or conversation out of records, and groups documents into chunks."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from diloco_jax.data.text.inputs import base
from diloco_jax.data.text.inputs import conversations
from diloco_jax.errors import UserError

# The place in the file, such as 'line 3', and the record or its text. A record
# that cannot be read is a UserError, after which the next one may follow.
Records = Iterator[tuple[str, object]]
FIELDS_MAX = 20  # That are named in a message.
_UNREADABLE_BYTES = 4096  # What the error of a skipped record adds to a chunk.


def column(fields: Sequence[str], field: str, where: str) -> str:
  """The one of the fields that is `field` in any letter case."""
  if fields.count(field) == 1:
    return field
  found = [x for x in fields if x.strip().casefold() == field.casefold()]
  if len(found) == 1:
    return found[0]
  listed = ', '.join(x[:40] for x in fields[:FIELDS_MAX])
  raise base.refusal(
    where,
    f'the fields {listed}' if fields else 'no fields',
    f'one field "{field}"',
    'set data.field to the field that holds the text or, for chat data, to '
    'QUESTION+ANSWER',
  )


def chat_form(
  fields: Sequence[str], field: str, value: object = None
) -> conversations.Form | None:
  """Returns how records with these fields hold conversations, if they do.

  Args:
    fields: The fields of a record or a table.
    field: The value of `data.field`, or its default.
    value: The content of that field, if it is known.
  """
  if not any(x.strip().casefold() == field.casefold() for x in fields):
    return conversations.recognize(fields, '' if field == 'text' else field)
  is_list = isinstance(value, list) and all(
    isinstance(x, Mapping) for x in value
  )
  if (conversations.is_list_field(field) and not _is_prose(value)) or (
    is_list and value
  ):
    return conversations.recognize(fields, field)
  return None


def _is_prose(value: object) -> bool:
  return isinstance(value, str) and not value.lstrip().startswith('[')


def needed(fields: Sequence[str], field: str, where: str) -> tuple[str, ...]:
  """Returns the columns of a table that must be read."""
  form = chat_form(fields, field)
  return form.fields if form else (column(fields, field, where),)


def _content(
  record: object, field: str, where: str
) -> tuple[str | base.Conversation, tuple[str, ...]]:
  """Returns the text or conversation of a record, and the fields that held it."""
  if not isinstance(record, Mapping):
    if isinstance(record, UserError):
      raise record
    return base.checked_text(record, field, where), ()
  if field == 'text' and isinstance(text := record.get(field), str):
    return base.checked_text(text, field, where), (field,)
  fields = list(map(str, record))
  value = next(
    (record[x] for x in record if str(x).casefold() == field.casefold()), None
  )
  if form := chat_form(fields, field, value):
    if text := conversations.preferred_text(record, form):
      return base.checked_text(text, field, where), form.required
    return conversations.read(record, form, where), form.fields
  name = field if field in record else column(fields, field, where)
  return base.checked_text(record[name], field, where), (name,)


def _with_advice(error: UserError) -> UserError:
  advice = 'data.skip_unusable=true leaves out a few such records'
  return UserError(
    [
      x._replace(fix='; '.join(filter(None, [x.fix, advice])))
      for x in error.problems
    ]
  )


def chunks(
  records: Iterable[tuple[str, object]],
  field: str,
  where: str,
  skips: bool = False,
) -> Iterator[base.Documents | base.Conversations]:
  """Groups the texts or conversations of records, leaving out empty texts.

  With `skips`, unreadable records are left out too, and listed in `base.Texts`.
  """
  unreadable: list[UserError] = []
  texts: list[str] = []
  items: list[base.Conversation] = []
  used: dict[str, None] = {}
  seen: dict[str, None] = {}
  size = 0

  def flush() -> Iterator[base.Documents | base.Conversations]:
    ignored = tuple(str(x) for x in seen if x not in used)
    if texts or unreadable:
      found = base.Texts(list(texts))
      found.used, found.ignored = tuple(used), ignored
      found.repaired = list(map(type, texts)).count(base.Repaired)
      found.unreadable = tuple(unreadable)
      yield found
    if items:
      yield base.Conversations(list(items), tuple(used), ignored)
    unreadable.clear()
    texts.clear()
    items.clear()

  for place, record in records:
    try:
      content, names = _content(record, field, f'{where}, {place}')
    except UserError as error:
      if not skips:
        raise _with_advice(error) from error.__cause__
      unreadable.append(error)
      content, names, record = '', (), None
      size += _UNREADABLE_BYTES
    if isinstance(record, Mapping) and not record.keys() <= seen.keys():
      used |= dict.fromkeys(names)
      seen |= dict.fromkeys(record if len(seen) < FIELDS_MAX else ())
    if isinstance(content, base.Conversation):
      items.append(content)
      size += sum(len(str(x['content'])) + 512 for x in content.messages) + 64
    elif content:
      texts.append(content)
      size += len(content) + 64  # Short strings cost more than their length.
    if size >= base.CHUNK_BYTES:
      yield from flush()
      size = 0
  yield from flush()
