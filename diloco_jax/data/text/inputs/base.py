"""The types, limits and errors that all readers share."""

from collections.abc import Mapping, Sequence
import re
from typing import NamedTuple

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

CHUNK_BYTES = 2 << 20
RECORD_BYTES_MAX = 64 << 20
_SURROGATE = re.compile('[\ud800-\udfff]')


class Input(NamedTuple):
  """One file of a corpus, or one split of a library's data set."""

  url: str  # An absolute path, a URL, hf:NAME or tfds:NAME.
  name: str  # Relative to the corpus.
  size: int = 0  # Stored bytes; 0 if unknown.
  version: str = ''  # Changes when the content does.
  split: str = ''  # Only for hf: and tfds:.
  limit: int = 0  # The most records to read; 0 reads all.
  parts: tuple[str, ...] = ()  # The files that share the limit.


class Documents(NamedTuple):
  """Consecutive documents of one input."""

  texts: list[str]
  continues: bool = False  # The last text goes on in the next chunk.


Message = Mapping[str, object]  # With at least a role and a content.


class Conversation(NamedTuple):
  """One record of chat data."""

  messages: list[Message]
  tools: list[object] | None
  where: str
  variables: Mapping[str, object] | None = None  # For the template.
  notes: tuple[str, ...] = ()  # Keys of `chat_building.NOTES`.
  unusable: str = ''  # Why it cannot be trained on.
  field: str = ''  # The `data.field` that names it, if its label is ambiguous.


class Conversations(NamedTuple):
  """Consecutive conversations of one input, and the fields of their records."""

  items: list[Conversation]
  used: tuple[str, ...]
  ignored: tuple[str, ...]


class Texts(Documents):
  """Documents that come from records, whose fields it names."""

  used: tuple[str, ...] = ()
  ignored: tuple[str, ...] = ()
  repaired: int = 0  # The texts that are `Repaired`.
  unreadable: Sequence[UserError] = ()  # One for each record that was skipped.


class Repaired(str):
  """Text in which U+FFFD has replaced halves of surrogate pairs."""

  __slots__ = ()


class TokenFile(NamedTuple):
  """The layout of a file that stores token ids back to back."""

  dtype: str  # In NumPy's notation, such as '<u2'.
  offset: int  # Bytes before the first token.
  tokens: int


def refusal(where: str, got: str, expected: str, fix: str = '') -> UserError:
  return UserError([Problem(where, got, expected, fix)])


def too_large(where: str) -> UserError:
  limit = f'{RECORD_BYTES_MAX / 2**20:g} MiB'
  return refusal(
    where,
    f'a record of more than {limit}',
    f'at most {limit}',
    'look for an unclosed quote, split the record or save it as a text file',
  )


def checked_text(value: object, field: str, where: str) -> str:
  """Returns the value of a field as text with Unix line ends."""
  if value is None:
    return ''
  if not isinstance(value, (str, bytes)):
    got = f'a value of type {type(value).__name__}'
    raise refusal(where, got, f'a string in the field "{field}"')
  try:
    text = value.decode() if isinstance(value, bytes) else value
    size = len(text) if text.isascii() else len(text.encode())
  except UnicodeDecodeError as e:
    got = f'byte {e.start} is not UTF-8'
    raise refusal(where, got, 'text in UTF-8') from e
  except UnicodeEncodeError:
    return Repaired(checked_text(_SURROGATE.sub('\ufffd', text), field, where))
  if size > RECORD_BYTES_MAX:
    raise too_large(where)
  if '\r' in text:
    text = text.replace('\r\n', '\n').replace('\r', '\n')
  return text.removeprefix('\ufeff')
