"""Configures the site: python -m sphinx -W -q -c docs . build/html

The source directory is the whole repository, so that the same relative links
work in the site and in the Markdown files.
"""

import pathlib
import sys

import diloco_jax

sys.path.insert(0, str(pathlib.Path(__file__).parent / '_ext'))

project = 'diloco_jax'
author = ''
release = diloco_jax.__version__
extensions = [
  'myst_parser',
  'sphinx.ext.autodoc',
  'sphinx.ext.napoleon',
  'sphinx_copybutton',
  'plain_markdown',
]

root_doc = 'README'
include_patterns = [
  'README.md',
  'CHANGELOG.md',
  'CONTRIBUTING.md',
  'docs/**',
  'experiments/**',
  'tests/**',
]
exclude_patterns = ['.*', 'build', 'dist', 'runs']

myst_enable_extensions = ['dollarmath']
myst_heading_anchors = 4
highlight_language = 'text'
smartquotes = False  # It would turn the hyphens of a flag into a dash.

default_role = 'literal'
autoclass_content = 'both'
autodoc_typehints = 'none'
autodoc_preserve_defaults = True
napoleon_use_ivar = True
toc_object_entries_show_parents = 'hide'

html_theme = 'sphinx_book_theme'
html_title = f'{project} {release}'
html_theme_options = {
  'use_download_button': False,
  'footer_content_items': [],
  'navbar_persistent': [],
}
html_static_path = ['_static']
html_css_files = ['site.css']
html_math_renderer = 'mathml'
html_copy_source = False
copybutton_exclude = '.linenos, .gp, .go'
