"""Reads the rows of a trace of machines; docs/traces.md describes the formats."""

from collections.abc import Iterator, Sequence
import csv
import datetime
import io
import itertools
import json
import math
import pathlib
import re
from typing import NamedTuple

from diloco_jax.chaos import trace_dates
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs.text import encoding_of

BYTES_MAX = 64 << 20
LINES_MAX = 1_500_000
ADD, REMOVE = 'add', 'remove'
FAULT_START, FAULT_END = 'fault_start', 'fault_end'
COUNT = 'count'

_EVENTS = (ADD, REMOVE, FAULT_START, FAULT_END)
_SECONDS = {
  **dict.fromkeys(('ms', 'millisecond', 'milliseconds'), 0.001),
  **dict.fromkeys(('s', 'sec', 'second', 'seconds'), 1.0),
  **dict.fromkeys(('min', 'minute', 'minutes'), 60.0),
  **dict.fromkeys(('h', 'hour', 'hours'), 3600.0),
  **dict.fromkeys(('day', 'days'), 86400.0),
}
_NAMES = {
  'event': ('event', 'event_type', 'action'),
  'machine': ('machine', 'machine_id', 'node', 'node_id', 'host', 'instance'),
  COUNT: (COUNT, 'machines', 'nodes', 'instances'),
}
_TIME_NAMES = ('date', 'time', 'datetime', 'timestamp')
_HEADERS = 'the header `seconds,event,machine` or `seconds,count`'
_TITLE_LINES_MAX = 20
_PYTHON = re.compile(
  rb'\bget_plan\b|^(def |(from \S+ )?import |[\w.]+\([^)]*[(\'"])', re.MULTILINE
)
_FRACTION = re.compile(r'\d*\.\d*')  # Milliseconds would be whole numbers.
_ERRORS = ('#N/A', '#REF!', '#VALUE!', '#DIV/0!', '#NAME?', '#NUM!', '#NULL!')
# Spreadsheets translate these, and fill a column that is too narrow with '#'.
_LIKE_AN_ERROR = re.compile(r'#(#{2,}|\W?[^\W\da-z]+(/\w+)?[!?]?)')


class Row(NamedTuple):
  """An event of one machine, or the size of the pool."""

  at: float  # In seconds.
  line: int
  kind: str
  value: str  # The machine's name, or the number of machines.
  others: tuple[str, ...] = ()  # The remaining cells of a count's row.


class _Columns(NamedTuple):
  """Where a row has its values."""

  time: tuple[int, ...]  # The date and the time of day may be separate.
  unit_s: float  # Of a time that is a number, or 0 if that is unknown.
  event: int | None  # A trace of counts has none.
  value: int


def error(path: str, line: int, got: str, expected: str) -> UserError:
  where = f'{path}, line {line}' if line else path
  return UserError(
    [Problem('chaos', f'{where}: {got:.200}', expected, 'see docs/traces.md')]
  )


def is_trace(path: str) -> bool:
  """Tells a trace from a plan in Python, whose file may have any name."""
  file = pathlib.Path(path).expanduser()
  if file.suffix in ('.py', '.pyc', '.zip') or file.is_fifo():
    return False
  try:
    with file.open('rb') as stream:
      return not _PYTHON.search(stream.read(1 << 20))
  except OSError:
    return file.suffix in ('.csv', '.tsv', '.json')


def read(path: str) -> bytes:
  """Returns the contents of a file, or raises UserError."""
  try:
    with pathlib.Path(path).expanduser().open('rb') as stream:
      data = stream.read(BYTES_MAX + 1)
  except OSError as e:
    raise error(path, 0, e.strerror or str(e), 'a readable file') from e
  lines = max(data.count(b'\n'), data.count(b'\r'))
  if len(data) > BYTES_MAX or lines > LINES_MAX:
    expected = f'at most {BYTES_MAX >> 20} MiB and {LINES_MAX:,} lines'
    raise error(path, 0, 'a very large file', expected)
  return data


def _text(path: str, data: bytes) -> str:
  if not (encoding := encoding_of(data)):
    raise error(path, 0, 'a binary file', 'uncompressed CSV')
  # Names only have to stay distinct, so their encoding does not matter.
  return data.decode(encoding, 'backslashreplace')


def _is_error(cells: Sequence[str]) -> bool:
  """Returns whether a line that begins with '#' is a row with a broken cell."""
  has_data = any(x.lower() in _EVENTS or x.isdecimal() for x in cells[1:])
  is_like = has_data and _LIKE_AN_ERROR.fullmatch(cells[0])
  return cells[0] in _ERRORS or bool(is_like)


def _cells(
  path: str, text: str, comments: list[list[str]]
) -> Iterator[tuple[int, list[str]]]:
  """Yields each line's number and cells, except for empty lines and comments.

  It adds the cells of the comments before the first row to `comments`.
  """
  sample = [x for x in text[:65536].splitlines() if not x.startswith('#')]
  delimiter = max(
    ',\t;|',
    key=lambda x: sum(min(2, line.count(x)) for line in sample),
  )
  if delimiter == ';':  # Such a file may have decimal commas.
    text = text.replace(',', '.')
  has_row = False

  def uncommented(number: int, line: str) -> str:
    if not line.startswith('#'):
      return line
    cells = [x.strip() for x in line.split(delimiter)]
    if _is_error(cells):
      raise error(
        path, number, line.strip(), "a time, not a spreadsheet's error"
      )
    if not has_row:
      comments.append([re.sub(r'^#+\s*(\w+:)?', '', cells[0]), *cells[1:]])
    return ''

  reader = csv.reader(
    itertools.starmap(
      uncommented, enumerate(io.StringIO(text, newline=None), 1)
    ),
    delimiter=delimiter,
    skipinitialspace=True,
    strict=True,
  )
  try:
    for row in reader:
      if any(cells := [x.strip() for x in row]):
        has_row = has_row or _is_row(cells)
        yield reader.line_num, cells
  except csv.Error as e:
    raise error(path, reader.line_num, str(e), 'CSV') from e


def _header(cells: Sequence[str]) -> _Columns | None:
  """Returns the columns that a row names, or None if it is not a header."""
  names = ['_'.join(re.findall(r'[a-z0-9]+', x.lower())) for x in cells]
  found = {
    key: next((names.index(x) for x in known if x in names), None)
    for key, known in _NAMES.items()
  }
  # Beside an event, a count could be a change instead of the pool's size.
  value = found[COUNT if found['event'] is None else 'machine']
  units = [re.sub(r'^(t|time|timestamp|elapsed)_', '', x) for x in names]
  time = [k for k, x in enumerate(units) if x in (*_SECONDS, *_TIME_NAMES)][:1]
  if {'date', 'time'} <= set(names) and names[time[0]] in _TIME_NAMES:
    time = [names.index('date'), names.index('time')]
  if value is None or not time:
    return None
  unit_s = _SECONDS.get(units[time[0]], 0.0) if len(time) == 1 else 0.0
  return _Columns(tuple(time), unit_s, found['event'], value)


def _is_row(cells: Sequence[str]) -> bool:
  """A title has one cell. A header that is not understood must not pass for one."""
  return sum(map(bool, cells)) > 1 or cells[0][:1].isdigit()


def _number(text: str) -> float:
  """Returns NaN unless the text is a number."""
  try:
    return float(text)
  except ValueError:
    return math.nan


def _implied(path: str, line: int, cells: Sequence[str]) -> _Columns:
  """Returns the columns of a file without a header, given its first row."""
  used = [k for k, x in enumerate(cells) if x]
  is_split = len(used) > 2 and ':' in cells[used[1]]
  time, rest = tuple(used[: 1 + is_split]), used[1 + is_split :]
  event = cells[rest[0]].lower() if rest else ''
  if event in _EVENTS and len(rest) > 1:
    # Bamboo's traces count milliseconds. Ten digits are more likely Unix seconds.
    first = _number(cells[time[0]])
    is_bamboo = event in (ADD, REMOVE) and not 1e9 <= first < 1e10
    return _Columns(time, 0.001 * is_bamboo, rest[0], rest[1])
  if len(rest) != 1:
    raise error(path, line, ','.join(cells), _HEADERS)
  return _Columns(time, 0.0, None, rest[0])


def _commented(
  comments: Sequence[Sequence[str]], first: Sequence[str]
) -> _Columns | None:
  """Returns the columns of a header after '#', if it says how to read `first`."""
  for cells in reversed(comments):
    if len(cells) == len(first) and (columns := _header(cells)):
      if columns.unit_s or math.isnan(_number(first[columns.time[0]])):
        return columns
  return None


def _seconds(text: str, unit_s: float, order: str) -> tuple[float, str]:
  """Returns a time and its form. A ValueError says what was expected."""
  try:
    number = _number(text)
    if math.isnan(number) and (moment := trace_dates.parse(text, order)):
      if moment.tzinfo:
        return moment.timestamp(), 'a date with a time zone'
      moment = moment.replace(tzinfo=datetime.UTC)
      return moment.timestamp(), 'a date without a time zone'
  except ValueError:
    number = math.nan
  if not math.isfinite(number * unit_s):
    raise ValueError('one time, such as 90.5 or 2025-01-31 12:00:00')
  if not unit_s:
    raise ValueError(f'a unit for the times, as in {_HEADERS}')
  return number * unit_s, 'a number'


def _event(cells: Sequence[str], columns: _Columns) -> tuple[str, str]:
  """Returns a row's kind and value. A ValueError says what was expected."""
  value = cells[columns.value]
  if columns.event is None:
    count = _number(value)
    if not (count.is_integer() and 0 <= count < 1e9) or value[0] in '+-':
      raise ValueError('a whole number of machines')  # A sign marks a change.
    if re.fullmatch(r'[1-9]\d*\.000', value):  # It may be a thousand.
      raise ValueError('a whole number of machines, without a separator')
    return COUNT, str(int(count))
  kind = cells[columns.event].lower()
  if kind not in _EVENTS or not value:
    raise ValueError(f'a machine and one of {", ".join(_EVENTS)}')
  return kind, value


def _csv_rows(path: str, text: str, order: str) -> list[Row]:
  """Takes one of `trace_dates.ORDERS`."""
  comments: list[list[str]] = []
  lines = _cells(path, text, comments)
  first = list(itertools.islice(lines, _TITLE_LINES_MAX))
  if not first:
    raise error(path, 0, 'an empty file', _HEADERS)
  # Only a title may precede the header, or else the first row.
  is_start = (_is_row(x) for _, x in first)
  start = next(itertools.compress(itertools.count(), is_start), 0)
  named = _header(first[start][1])
  header = first[start][1] if named else None
  named = named or _commented(comments, first[start][1])
  columns = named or _implied(path, *first[start])
  width = len(first[start][1])
  rest = sorted(set(range(width)) - {*columns.time, columns.value})
  rest = rest if columns.event is None else []
  found, first_form = [], ''
  for line, cells in itertools.chain(first[start:], lines):
    if cells == header:
      continue
    try:
      if columns.event is None and any(cells[width:]):
        raise ValueError(f'{width} columns')
      time = ' '.join([cells[k] for k in columns.time])
      is_doubtful = not named and _FRACTION.fullmatch(time)
      at, form = _seconds(time, 0.0 if is_doubtful else columns.unit_s, order)
      if form != (first_form := first_form or form):
        raise ValueError(f'{first_form}, as in the first row')
      others = tuple(cells[k] for k in rest if k < len(cells))
      found.append(Row(at, line, *_event(cells, columns), others))
    except (IndexError, ValueError) as e:
      expected = f'{width} columns' if isinstance(e, IndexError) else str(e)
      raise error(path, line, ','.join(cells), expected) from None
  return found


def _json_rows(path: str, text: str) -> list[Row] | None:
  """Reads SkyPilot's samples of a count. Returns None unless the text is JSON."""
  if not re.match(r'\s*(\{\s*["}]|\[\s*[-\d"{\[\]])', text):
    return None
  try:
    found = json.loads(text)
  except (ValueError, RecursionError):
    if re.match(r'\s*\[\d', text):  # A title may begin like that.
      return None
    found = None
  match found:
    case {
      'metadata': {'gap_seconds': int(gap) | float(gap)},
      'data': [*counts],
    }:
      are_counts = all(x in range(10**9) for x in map(_as_count, counts))
      if 0 < gap < 1e9 and are_counts and len(counts) <= LINES_MAX:
        return [
          Row(k * gap, 0, COUNT, str(int(x))) for k, x in enumerate(counts)
        ]
  expected = (
    "SkyPilot's metadata.gap_seconds with a list of counts in data, or CSV with"
    f' {_HEADERS}'
  )
  raise error(path, 0, 'JSON in another format, or with a bad value', expected)


def _as_count(value: object) -> int:
  """Returns -1 unless the value is a whole number."""
  if isinstance(value, float) and value.is_integer():
    return int(value)
  return value if type(value) is int else -1


def rows(path: str, data: bytes) -> list[Row]:
  """Returns the rows in the order of the file.

  Raises:
    UserError: The file is malformed or ambiguous.
  """
  text = _text(path, data)
  if (counts := _json_rows(path, text)) is not None:
    return counts
  numeric = trace_dates.NUMERIC.search(text)
  readings, errors = [], []
  for order in trace_dates.ORDERS[: None if numeric else 1]:
    try:
      readings.append(_csv_rows(path, text, order))
    except UserError as e:
      errors.append(e)
    if readings and numeric and numeric[1] == '.':  # Points follow the day.
      break
  if not readings:  # The order that has come furthest is the likeliest.
    raise max(errors, key=_line_of)
  if len({tuple(x.at - own[0].at for x in own) for own in readings}) > 1:
    got = 'dates whose day and month could be in either order'
    raise error(path, 0, got, 'dates such as 2025-01-31 12:00:00')
  return readings[0]


def _line_of(refusal: UserError) -> int:
  found = re.search(r', line (\d+): ', refusal.problems[0].got)
  return int(found[1]) if found else 0
