"""Reads dates in ISO 8601, and as spreadsheets save them."""

import contextlib
import datetime
import functools
import re

# The possible orders of the numbers in a date such as 03/04/26.
ORDERS = ('%d/%m/%Y %d/%m/%y', '%m/%d/%Y %m/%d/%y', '%y/%m/%d')
NUMERIC = re.compile(r'(?<![\d.])\d\d?([-/.])\d\d?\1\d\d')

_CERTAIN = '%Y/%m/%d %d/%b/%Y %d/%B/%Y %d/%b/%y %b/%d/%Y %B/%d/%Y'
_ISO = re.compile(r'\d{4}[-/]\d\d[-/]\d\d')
_SAVED = re.compile(
  r'(\w+)[-/. ]+(\w+)[-/., ]+(\d+)'
  r'(?:[,. ]+(\d\d?):(\d\d)(?::(\d\d(?:\.\d+)?))?\s*([ap]m)?)?',
  re.IGNORECASE,
)


@functools.lru_cache(maxsize=1024)
def _day(text: str, order: str) -> datetime.datetime:
  for form in f'{_CERTAIN} {order}'.split():
    with contextlib.suppress(ValueError):
      return datetime.datetime.strptime(text, form).replace(tzinfo=datetime.UTC)
  raise ValueError(text)


def parse(text: str, order: str) -> datetime.datetime | None:
  """Returns None unless the text looks like a date.

  Raises:
    ValueError: It does, but is no valid date with its numbers in this order.
  """
  saved = (
    _SAVED.fullmatch(text) if text.count('.') != 1 or ':' in text else None
  )
  if _ISO.match(text):
    try:
      return datetime.datetime.fromisoformat(text.replace('/', '-'))
    except ValueError:
      if saved is None:
        raise
  if saved is None:
    return None
  hour, minute, second = (float(x or 0) for x in saved.group(4, 5, 6))
  if half := saved[7]:
    hour = hour % 12 + 12 * (half.lower() == 'pm') if hour <= 12 else 24
  if hour >= 24 or minute >= 60 or second >= 60:
    raise ValueError(text)
  since = datetime.timedelta(hours=hour, minutes=minute, seconds=second)
  day = _day('/'.join(saved.group(1, 2, 3)), order)
  return day.replace(tzinfo=None) + since
