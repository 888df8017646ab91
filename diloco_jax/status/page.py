"""The page itself: one document that asks /status.json and draws the answers.

Nothing comes from elsewhere, and nothing that a run wrote becomes markup: the
script makes elements and sets their text.
"""

import base64
import hashlib
from importlib import resources
import string

from diloco_jax.telemetry.display import page as report_page

_FILES = resources.files('diloco_jax.status')
STYLE = report_page.STYLE + (_FILES / 'page.css').read_text('utf-8')
SCRIPT = (_FILES / 'page.js').read_text('utf-8')


def _hash(text: str) -> str:
  digest = hashlib.sha256(text.encode()).digest()
  return f"'sha256-{base64.b64encode(digest).decode()}'"


# A browser runs this script and no other, and asks nobody but this server.
POLICY = (
  f"default-src 'none'; script-src {_hash(SCRIPT)};"
  " style-src 'unsafe-inline'; connect-src 'self'; img-src data:;"
  " base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)

DOCUMENT = (
  string.Template((_FILES / 'page.html').read_text('utf-8'))
  .substitute(style=STYLE, script=SCRIPT)
  .encode()
)
