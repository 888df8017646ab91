"""Recognizes and reads plain text, JSON, JSON Lines, CSV and TSV."""

from collections.abc import Iterator
import csv
import io
import itertools
import json
import re
from typing import IO

from diloco_jax.data.text.inputs import base
from diloco_jax.data.text.inputs import names
from diloco_jax.data.text.inputs import quotes
from diloco_jax.data.text.inputs import records
from diloco_jax.errors import UserError
from diloco_jax.host.fs.text import encoding_of
from diloco_jax.migrations import readers

_SEPARATORS = ',\t;|'
_BETWEEN = re.compile(r'[\s\ufeff]*')
# It stops before a line that begins a record, or may do so in the next piece.
_TO_NEXT_RECORD = re.compile(r'.*?(?=\n\{|\n?\Z)', re.DOTALL)
_HEADER_ROWS = 10  # A title or empty rows may precede a table's header.
_DECODER = json.JSONDecoder(strict=False)


def _lines(file: IO[str], where: str) -> Iterator[str]:
  for number in itertools.count(1):
    line = file.readline(base.RECORD_BYTES_MAX + 1)
    if not line:
      return
    if len(line) > base.RECORD_BYTES_MAX:
      raise base.too_large(f'{where}, line {number}')
    yield line


def _json(file: IO[str], where: str) -> records.Records:
  """Yields consecutive JSON values; of arrays, it yields the elements."""
  buffer, at, line, ended = '', 0, 1, False
  in_array = after_element = is_damaged = False
  while True:
    gap = (_TO_NEXT_RECORD if is_damaged else _BETWEEN).match(buffer, at)
    assert gap
    line, at = line + buffer.count('\n', at, gap.end()), gap.end()
    first = buffer[at : at + 1]
    if is_damaged:
      is_damaged = not buffer.startswith('\n{', at)
      if not is_damaged:
        continue
      first = ''
    if first == (']' if in_array else '[') or (after_element and first == ','):
      in_array, after_element, at = first != ']', False, at + 1
      continue
    if first:
      try:
        value, end = _DECODER.raw_decode(buffer, at)
      except json.JSONDecodeError as e:
        cut = e.msg.startswith('Unterminated') or len(buffer) - e.pos < 16
        if ended or not cut:
          got = f'invalid or truncated JSON ({e.msg.removesuffix(" at")})'
          error = base.refusal(f'{where}, line {line}', got, 'JSON')
          if in_array:  # Its next element cannot be found.
            raise error from e
          yield f'line {line}', error
          is_damaged = True
          continue
      else:
        yield f'line {line}', value
        line, at = line + buffer.count('\n', at, end), end
        after_element = in_array
        continue
    elif ended:
      if in_array:
        got = 'a truncated JSON array'
        raise base.refusal(f'{where}, line {line}', got, 'a closing ]')
      return
    pending = len(buffer) - at
    if pending > base.RECORD_BYTES_MAX:
      raise base.too_large(f'{where}, line {line}')
    room = base.RECORD_BYTES_MAX + 1 - pending
    more = file.read(min(max(base.CHUNK_BYTES, pending), room))
    buffer, at, ended = buffer[at:] + more, 0, not more


def _looks_like_json(head: str, whole: bool, field: str) -> bool:
  """Whether a file starts with JSON records and contains no prose."""
  if not re.match(r'\s*(\[\s*)?\{\s*"', head):
    return False
  wanted = '|'.join([re.escape(field), 'messages', 'conversations'])
  key = re.search(rf'"({wanted})"\s*:', head, re.IGNORECASE)
  count = 0
  try:
    for _, value in itertools.islice(_json(io.StringIO(head), ''), 3):
      if isinstance(value, UserError):
        raise value
      count += 1
  except UserError:
    # A long record can run past the head, but prose does not count.
    last = head.rstrip().rpartition('\n')[2].lstrip()
    return bool(key) and not whole and last.startswith(tuple('{["'))
  return bool(key) or count > 1


def _names_field(cells: list[str], field: str) -> bool:
  return field.casefold() in cells or bool(records.chat_form(cells, field))


def _header(head: str, field: str, rows: int) -> tuple[int, str] | None:
  """The index of the first line that names the field, and its separator."""
  widest = 0  # A title has fewer cells than the header below it.
  for index, line in enumerate(head.split('\n', rows)[:rows]):
    for separator in sorted(_SEPARATORS, key=line.count, reverse=True):
      cells = next(csv.reader([line], delimiter=separator), [])
      filled = [x.strip(' "').casefold() for x in cells if x.strip()]
      if _names_field(filled, field) and len(filled) > widest:
        return index, separator
      widest = max(widest, len(filled))
  return None


def _looks_like_table(head: str, whole: bool, field: str) -> bool:
  header = _header(head, field, 1)
  if not header:
    return False
  reader = csv.reader(io.StringIO(head), delimiter=header[1])
  rows = [x for x in reader if x][: None if whole else -1]
  return (
    len(rows) > 1
    and len(rows[0]) > 1
    and all(len(x) == len(rows[0]) for x in rows)
    and all(re.fullmatch(r'[\w.-]*', x) for x in rows[0])
  )


def _table(
  file: IO[str],
  head: str,
  kind: str,
  field: str,
  where: str,
  rules: readers.Reading,
) -> records.Records:
  first = head.lstrip().partition('\n')[0]
  guess = 0, max(_SEPARATORS, key=first.count)
  skip, separator = _header(head, field, _HEADER_ROWS) or guess
  titles = head.split('\n')[skip] or first
  padded = separator + ' ' in titles
  if separator not in titles:  # There is one column.
    separator = '\t' if kind == '.tsv' else ','
  line, size = skip + 1, 0

  def bounded() -> Iterator[str]:
    nonlocal size
    for text in itertools.islice(_lines(file, where), skip, None):
      size += len(text)
      if size > base.RECORD_BYTES_MAX:
        raise base.too_large(f'{where}, line {line}')
      yield text

  quoted = separator != '\t' or _quotes_cells(head)
  dialect = csv.reader(
    (),
    delimiter=separator,
    quoting=csv.QUOTE_MINIMAL if quoted else csv.QUOTE_NONE,
    strict=True,
    skipinitialspace=padded,
  ).dialect
  start = io.StringIO(head).readlines()[skip:]
  repairs = rules.keeps_stray_quotes and kind == '.tsv' and separator == '\t'
  rows = quotes.rows(
    bounded(),
    start,
    dialect,
    where,
    line,
    repairs=repairs,
    refuses=rules.refuses_doubt,
  )
  header: list[str] = []
  try:
    for count, row in rows:
      place = f'line {line}'
      line, size = line + count, 0
      if not any(x.strip() for x in row):
        continue
      if not header:
        header = [x.strip(' "') for x in row]
        used = records.needed(header, field, f'{where}, {place}')
        index = max(map(header.index, used))
      elif len(row) <= index or any(row[len(header) :]):
        fix = 'put text that contains the separator in double quotes'
        got, expected = f'{len(row)} cells', f'{len(header)}, as in the header'
        yield place, base.refusal(f'{where}, {place}', got, expected, fix)
      else:
        cells = {name: row[header.index(name)] for name in used}
        yield place, dict.fromkeys(filter(None, header)) | cells
  except csv.Error as e:
    got, fix = f'an invalid row ({e})', 'look for an unclosed quote'
    raise base.refusal(f'{where}, line {line}', got, 'CSV', fix) from e


def _quotes_cells(head: str) -> bool:
  """Whether tab-separated text quotes cells; many such files do not."""
  try:
    list(csv.reader(io.StringIO(head), delimiter='\t', strict=True))
  except csv.Error as e:
    return 'expected after' not in str(e)
  return True


def _plain(file: IO[str]) -> Iterator[base.Documents]:
  piece = file.read(base.CHUNK_BYTES)
  while piece:
    following = file.read(base.CHUNK_BYTES)
    yield base.Documents([piece], continues=bool(following))
    piece = following


def read(
  stream: IO[bytes],
  start: bytes,
  whole: bool,
  field: str,
  where: str,
  skips: bool = False,
  rules: readers.Reading = readers.NEWEST_READING,
) -> Iterator[base.Documents | base.Conversations]:
  """Reads a stream that begins with `start`, which may be the `whole` of it."""
  csv.field_size_limit(max(csv.field_size_limit(), base.RECORD_BYTES_MAX))
  if not (encoding := encoding_of(start)):
    raise base.refusal(
      where,
      f'binary data (byte {start.index(0)} is zero)',
      'text in UTF-8 or UTF-16, or another supported format',
      'the name of a raw token file must end in .bin, .npy or .ds',
    )
  head = re.sub(r'\r\n?', '\n', start.decode(encoding, 'ignore'))
  kind = names.suffix(where)
  # A byte that is not UTF-8 then becomes a lone surrogate, which is repaired.
  is_lenient = skips and kind in (*names.JSON, *names.TABLES)
  file = io.TextIOWrapper(
    stream, encoding, 'surrogateescape' if is_lenient else None
  )
  try:
    if kind in names.SOURCE:
      yield from _plain(file)
    elif kind in names.JSON or _looks_like_json(head, whole, field):
      yield from records.chunks(_json(file, where), field, where, skips)
    elif kind in names.TABLES or _looks_like_table(head, whole, field):
      rows = _table(file, head, kind, field, where, rules)
      yield from records.chunks(rows, field, where, skips)
    else:
      yield from _plain(file)
  except UnicodeDecodeError as e:
    offset = stream.tell() - len(e.object) + e.start
    got = f'byte {offset} is not {encoding.removesuffix("-sig").upper()}'
    fix = 'save the file as UTF-8'
    raise base.refusal(where, got, 'text in UTF-8 or UTF-16', fix) from e
  finally:
    file.detach()
