"""Pieces of a self-contained HTML page: tables, sections, the page itself."""

from collections.abc import Iterable, Sequence
import html
from importlib import resources
import json
import string
from typing import Any, NamedTuple

_FILES = resources.files('diloco_jax.telemetry.display')
STYLE = (_FILES / 'page.css').read_text('utf-8')


class Link(NamedTuple):
  """A cell that links to a path, which is relative to the page."""

  path: str


def cell_text(value: Any) -> str:
  """A value as escaped text."""
  if isinstance(value, Link):
    path = html.escape(value.path)
    return f'<a href="./{path}">{path}</a>'
  if value is None:
    return '–'
  if isinstance(value, bool):
    return 'yes' if value else 'no'
  if isinstance(value, float):
    return f'{value:.6g}'
  if isinstance(value, (dict, list)):
    return html.escape(json.dumps(value))
  return html.escape(str(value))


def table(head: Sequence[str], rows: Iterable[Sequence[Any]]) -> str:
  body = ''.join(
    f'<tr>{"".join(f"<td>{cell_text(cell)}</td>" for cell in row)}</tr>'
    for row in rows
  )
  if not body:
    return ''
  top = ''.join(f'<th scope="col">{html.escape(name)}</th>' for name in head)
  return (
    f'<div class="wide"><table><thead><tr>{top}</tr></thead>'
    f'<tbody>{body}</tbody></table></div>'
  )


def section(title: str, *parts: str) -> str:
  """A section; it says so where there is nothing to show."""
  content = ''.join(parts) or '<p>Nothing was recorded.</p>'
  return f'<section><h2>{html.escape(title)}</h2>{content}</section>'


def paragraphs(texts: Iterable[str]) -> str:
  return ''.join(f'<p>{html.escape(x)}</p>' for x in texts)


def charts(*charts: str) -> str:
  shown = ''.join(f'<div>{chart}</div>' for chart in charts if chart)
  return f'<div class="charts">{shown}</div>' if shown else ''


def folded(title: str, content: str) -> str:
  if not content:
    return ''
  return f'<details><summary>{html.escape(title)}</summary>{content}</details>'


def headed(
  title: str, head: Sequence[str], rows: Sequence[Sequence[Any]]
) -> str:
  made = table(head, rows)
  return f'<h3>{html.escape(title)}</h3>{made}' if made else ''


def document(title: str, sections: Sequence[str], style: str = '') -> str:
  """The whole page; sections are HTML, and `style` is further CSS."""
  template = string.Template((_FILES / 'page.html').read_text('utf-8'))
  return template.substitute(
    title=html.escape(title), style=STYLE + style, sections=''.join(sections)
  )
