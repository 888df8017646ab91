"""Builds an offline site from Markdown that has no Sphinx directives.

The sidebar comes from docs/README.md. Linked Python files and folders get pages
of their own, and equations become MathML, which needs no script.
"""

from collections.abc import Iterator
import html
import pathlib
import posixpath
import re
import shutil

from docutils import nodes
from docutils.utils.math import latex2mathml
from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.highlighting import PygmentsBridge
from sphinx.util.osutil import relative_uri
from sphinx.writers.html5 import HTML5Translator

_INDEX = 'docs/README.md'
_ENTRY = re.compile(r'^- \[(.+?)\]\((.+?)\.(?:md|rst)\)', re.M)


def _add_sidebar(app: Sphinx, docname: str, source: list[str]) -> None:
  if docname != app.config.root_doc:
    return
  app.env.note_dependency(app.srcdir / _INDEX)
  trees = [f'\nContents <{_INDEX}>']
  for section in (app.srcdir / _INDEX).read_text('utf-8').split('\n## ')[1:]:
    lines = [f':caption: {section.splitlines()[0]}', '']
    for title, path in _ENTRY.findall(section):
      lines.append(f'{title} <{posixpath.normpath(f"docs/{path}")}>')
    trees.append('\n'.join(lines))
  source[0] += ''.join(f'\n```{{toctree}}\n:hidden:\n{x}\n```\n' for x in trees)


def _link_sources(app: Sphinx, tree: nodes.document) -> None:
  """Points links to Python files and folders at the pages that show them."""
  docname = app.env.docname
  metadata = app.env.metadata[docname]
  if not docname.startswith('docs/'):
    metadata['orphan'] = True  # A study needs no entry in the sidebar.
  for node in (
    *tree.findall(addnodes.download_reference),
    *tree.findall(addnodes.pending_xref),
  ):
    if node.get('reftype') != 'myst' or node.get('refdomain') == 'doc':
      continue
    name = posixpath.normpath(f'{docname}/../{node["reftarget"]}')
    path = app.srcdir / name
    if path.is_dir() or (path.suffix == '.py' and path.exists()):
      metadata.setdefault('sources', []).append(name)
      uri = relative_uri(docname, f'source/{name}.html')
      node.replace_self(nodes.reference('', '', *node.children, refuri=uri))


def _listing(folder: pathlib.Path, copy: pathlib.Path) -> str:
  """Copies a folder into the site, and returns links to its files."""
  caches = shutil.ignore_patterns('__pycache__')
  shutil.copytree(folder, copy, ignore=caches, dirs_exist_ok=True)
  names = sorted(
    html.escape(x.relative_to(copy.parent).as_posix())
    for x in copy.rglob('*')
    if x.is_file() and (folder / x.relative_to(copy)).exists()
  )
  items = ''.join(f'<li><a href="{x}">{x}</a></li>' for x in names)
  return f'<ul>{items}</ul>'


def _source_pages(app: Sphinx) -> Iterator[tuple[str, dict[str, str], str]]:
  names = {x for y in app.env.metadata.values() for x in y.get('sources', ())}
  for name in sorted(names):
    path, title = app.srcdir / name, html.escape(name)
    if path.is_dir():
      body = _listing(path, app.outdir / 'source' / name)
    else:
      body = PygmentsBridge().highlight_block(path.read_text('utf-8'), 'python')
    context = {'title': title, 'body': f'<h1>{title}</h1>{body}'}
    yield f'source/{name}', context, 'page.html'


def _visit_math(translator: HTML5Translator, node: nodes.Element) -> None:
  is_block = isinstance(node, nodes.math_block)
  translator.body.append(latex2mathml.tex2mathml(node.astext(), is_block))
  raise nodes.SkipNode


def _write_index(app: Sphinx, error: Exception | None) -> None:
  if error is None and app.builder.name == 'html':
    home = app.outdir / f'{app.config.root_doc}.html'
    shutil.copyfile(home, app.outdir / 'index.html')


def setup(app: Sphinx) -> dict[str, bool]:
  app.connect('source-read', _add_sidebar)
  # This runs before Sphinx collects the remaining links as downloads.
  app.connect('doctree-read', _link_sources, priority=400)
  app.connect('html-collect-pages', _source_pages)
  app.connect('build-finished', _write_index)
  app.add_html_math_renderer('mathml', (_visit_math, None), (_visit_math, None))
  return {'parallel_read_safe': True}
