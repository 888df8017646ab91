"""Says how the bytes of a user's text file are decoded."""

import json
import re

_CONTROL = re.compile(r'[\x00-\x08\x0e-\x19\ufffd]')


def control_share(head: bytes, encoding: str = 'utf-8') -> float:
  """Returns the fraction of the characters that text does not normally contain."""
  text = head.decode(encoding, 'replace').removesuffix('\ufffd')
  return len(_CONTROL.findall(text)) / max(1, len(text))


def encoding_of(head: bytes) -> str:
  """Returns the encoding of a file that begins with `head`, or '' if it is binary."""
  encoding = json.detect_encoding(head)
  # Raw token IDs can resemble UTF-16 without a byte-order mark.
  share_max = 0.0 if encoding.endswith(('-le', '-be')) else 0.02
  return (
    '' if 0 in head and control_share(head, encoding) > share_max else encoding
  )
