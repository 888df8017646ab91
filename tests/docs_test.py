"""Checks what the documentation refers to."""

import ast
import pathlib
import re

from absl.testing import absltest

from diloco_jax.cli import usage

ROOT = pathlib.Path(__file__).parents[1]
PAGES = [
  *ROOT.glob('*.md'),
  *(
    x
    for d in ('docs', 'experiments', 'tests')
    for x in ROOT.glob(f'{d}/**/*.md')
  ),
]
CODE_BLOCK = re.compile(r'^```(\w*)\n(.*?)^```', re.M | re.S)
RELATIVE_LINK = re.compile(r'\]\((?!\w+:)([^)#\s]*)(?:#([^)\s]*))?\)')
# Placeholders such as NAME.py are in capitals, and do not match.
SOURCE_PATH = re.compile(
  r'(?<![\w/.-])(?:diloco_jax|tests|experiments|docs|colabs)/'
  r'[a-z0-9_/]+(?:\.(?:py|md|ipynb)\b|/(?=`))'
)
RELEASED_LINKS = """
  docs/api.md#run docs/asynchronous.md docs/chaos.md docs/configuration.md
  docs/extending.md#merge-rule docs/finetuning.md#chat-data docs/finetuning.md#export
  docs/methods.md docs/pretraining.md docs/protocol.md docs/sweeps.md#results
  docs/tasks.md docs/tpu_vm.md docs/traces.md docs/transformation.md
  experiments/methods/README.md experiments/studies/chat/README.md
  experiments/studies/methods/README.md
"""


def prose(page):
  return CODE_BLOCK.sub('', page.read_text('utf-8'))


def anchors(page):
  """Returns the anchors that GitHub generates for a page's headings."""
  return {
    re.sub(r'[^\w -]', '', heading.lower()).replace(' ', '-')
    for heading in re.findall(r'^#+ (.*)$', prose(page), re.M)
  }


class ReferencesTest(absltest.TestCase):
  def test_relative_links_resolve(self):
    links = [(x, *y) for x in PAGES for y in RELATIVE_LINK.findall(prose(x))]
    self.assertNotEmpty(links)
    broken = []
    for page, path, anchor in links:
      target = page.parent / path if path else page
      if not target.exists() or (anchor and anchor not in anchors(target)):
        broken.append(f'{page.relative_to(ROOT)}: {path}#{anchor}')
    self.assertEmpty(broken)

  def test_source_paths_exist(self):
    pages = {*PAGES} - {ROOT / 'CHANGELOG.md'}  # It names removed files.
    paths = [
      (x, y) for x in pages for y in SOURCE_PATH.findall(x.read_text('utf-8'))
    ]
    self.assertNotEmpty(paths)
    self.assertEmpty(
      [
        f'{x.relative_to(ROOT)}: {y}'
        for x, y in paths
        if not (ROOT / y).exists()
      ]
    )

  def test_released_messages_and_notebooks_keep_their_pages(self):
    for link in RELEASED_LINKS.split():
      path, _, anchor = link.partition('#')
      self.assertTrue((ROOT / path).is_file(), link)
      if anchor:
        self.assertIn(anchor, anchors(ROOT / path))

  def test_the_pages_that_the_code_names_exist(self):
    named = {
      path
      for folder in ('diloco_jax', 'experiments')
      for file in ROOT.glob(f'{folder}/**/*.py')
      for path in re.findall(
        r'\b(?:docs|experiments)/[\w/]+\.md', file.read_text('utf-8')
      )
    }
    self.assertIn('docs/chaos.md', named)
    self.assertEmpty([x for x in named if not (ROOT / x).exists()])

  def test_the_installation_page_lists_every_extra(self):
    (extras,) = (
      ast.literal_eval(node.value)
      for node in ast.walk(ast.parse((ROOT / 'setup.py').read_bytes()))
      if isinstance(node, ast.keyword) and node.arg == 'extras_require'
    )
    page = prose(ROOT / 'docs' / 'installation.md')
    cells = ' '.join(re.findall(r'^\| (`.*?) \|', page, re.M))
    self.assertCountEqual(re.findall(r'\w+', cells), extras)

  def test_the_page_of_commands_lists_every_subcommand_and_config(self):
    _, commands, configs = (
      re.findall(r'`(\w+)`', ' '.join(re.findall(r'^\| (`.*?) \|', x, re.M)))
      for x in prose(ROOT / 'docs' / 'commands.md').split('\n## ')
    )
    listed = usage.text().partition('Subcommands:')[2]
    self.assertCountEqual(commands, re.findall(r'^  (\w+) ', listed, re.M))
    files = ROOT.glob('diloco_jax/config/builtin/[!_]*.py')
    self.assertCountEqual(configs, [x.stem for x in files])

  def test_the_index_lists_every_page_and_notebook(self):
    index = ROOT / 'docs' / 'README.md'
    listed = {
      (index.parent / path).resolve()
      for path, _ in RELATIVE_LINK.findall(prose(index))
    }
    files = {*ROOT.glob('docs/**/*.md'), *ROOT.glob('colabs/*.ipynb')} - {index}
    self.assertEmpty({x.resolve() for x in files} - listed)

  def test_troubleshooting_quotes_real_messages(self):
    page = prose(ROOT / 'docs' / 'troubleshooting.md')
    quotes = re.findall(r'^\| `([^`]+)` \|', page, re.M)
    self.assertNotEmpty(quotes)
    strings = '\n'.join(
      node.value
      for path in ROOT.glob('diloco_jax/**/*.py')
      for node in ast.walk(ast.parse(path.read_bytes()))
      if isinstance(node, ast.Constant) and isinstance(node.value, str)
    )
    self.assertEmpty([x for x in quotes if x not in strings])


class SizeTest(absltest.TestCase):
  def test_the_readme_is_short(self):
    words = (ROOT / 'README.md').read_text('utf-8').split()
    self.assertLessEqual(len(words), 900)


if __name__ == '__main__':
  absltest.main()
