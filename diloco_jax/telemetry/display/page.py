"""Makes the pieces of a self-contained HTML page from the macros of `page.html`."""

from collections.abc import Callable, Iterable, Sequence
from importlib import resources
import json
from typing import NamedTuple

import jinja2

_FILES = resources.files('diloco_jax.telemetry.display')
STYLE = (_FILES / 'page.css').read_text('utf-8')
_MACROS = jinja2.Template(
  (_FILES / 'page.html').read_text('utf-8'), autoescape=True
).module


class Link(NamedTuple):
  """A cell that links to a path, which is relative to the page."""

  path: str


def _macro(name: str) -> Callable[..., str]:
  # Jinja's own string type would escape any HTML that a caller adds to it.
  return lambda *args: str(getattr(_MACROS, name)(*args))


section = _macro('section')
titled = _macro('titled')
folded = _macro('folded')
paragraphs = _macro('paragraphs')
notices = _macro('notices')
preformatted = _macro('preformatted')
charts = _macro('charts')


def _cell(value: object) -> Link | str:
  if value is None:
    return '–'
  if isinstance(value, bool):
    return 'yes' if value else 'no'
  if isinstance(value, float):
    return f'{value:.6g}'
  if isinstance(value, dict | list):
    return json.dumps(value)
  return value if isinstance(value, Link) else str(value)


def table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
  return _macro('table')(head, [list(map(_cell, row)) for row in rows])


def headed(
  title: str, head: Sequence[str], rows: Sequence[Sequence[object]]
) -> str:
  return titled(title, table(head, rows))


def document(title: str, sections: Sequence[str], style: str = '') -> str:
  """Returns the whole page. The sections are HTML, and `style` is further CSS."""
  return _macro('document')(title, STYLE + style, sections)
