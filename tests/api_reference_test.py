"""Runs the examples of docs/api.md and of docstrings, and checks the names."""

import ast
import contextlib
import doctest
import functools
import inspect
import pathlib
import pkgutil
import pydoc
import queue
import re
import signal
import subprocess
import sys
from unittest import mock

from absl.testing import absltest
import numpy as np
import pytest

import diloco_jax
from diloco_jax import algorithm
from diloco_jax import config as config_lib
from diloco_jax import tasks
from diloco_jax.island.own_loop import islands
from diloco_jax.runs import loading
from diloco_jax.runs.directory import results
from diloco_jax.transport import grpc
from tests.models.pretrained import tiny_models
from tests.projects import in_background as start

PAGE = pathlib.Path(__file__).parents[1] / 'docs' / 'api.md'
TEXT = PAGE.read_text('utf-8')
CODE_BLOCK = re.compile(r'^```(python|pycon)\n(.*?)^```', re.M | re.S)
# The examples of the last section are on the pages that it links to.
OWN, _, LINKED = CODE_BLOCK.sub('', TEXT).partition('## Other modules')
ENTRY = re.compile(r'`(\w+(?:\.\w+)+)`')
# The public packages, by the names under which the page imports them.
PACKAGES = {
  'diloco_jax': diloco_jax,
  'A': algorithm,
  'config_lib': config_lib,
  'tasks': tasks,
}
# The types of the objects that `run`, `load` and `connect` return.
RETURNED = {
  'result': results.RunResult,
  'trained': loading.Trained,
  'island': islands.LoopIsland,
}
# Releases have exported these for launchers, so only the reference describes them.
FOR_LAUNCHERS = {
  f'config_lib.{x}'
  for x in (
    'Flat', 'Section', 'check', 'leaf_types', 'protocol_settings', 'resolve_layout',
  )
}  # fmt: skip
TIMEOUT_S = 120


def example_nodes():
  """Yields each node of the syntax trees of the examples."""
  for language, code in CODE_BLOCK.findall(TEXT):
    if language == 'pycon':
      examples = doctest.DocTestParser().get_examples(code)
      code = ''.join(x.source for x in examples)
    yield from ast.walk(ast.parse(code))


def entries(text):
  """Returns each name that begins an entry."""
  heads = re.findall(r'^`[^`]+`', text, re.M)
  for table in re.findall(r'^\| Name \|.*?\n\n', f'{text}\n', re.M | re.S):
    heads += re.findall(r'^\| (.*?) \|', table, re.M)
  return set(ENTRY.findall(' '.join(heads)))


def own_object(name):
  owners = dict(RETURNED)
  with np.printoptions():
    exec(CODE_BLOCK.search(TEXT)[2], owners)  # The page's imports.
  owner, *path = name.split('.')
  return functools.reduce(getattr, path, owners[owner])


class EntriesTest(absltest.TestCase):
  def test_every_public_name_has_an_example(self):
    names = {f'{k}.{x}' for k in PACKAGES for x in PACKAGES[k].__all__}
    names |= {f'result.{x}' for x in results.RunResult._fields}
    used = {
      ast.unparse(x).replace('resumed.', 'result.')
      for x in example_nodes()
      if isinstance(x, ast.Attribute)
    }
    self.assertEmpty((names | entries(OWN)) - used - FOR_LAUNCHERS)

  def test_the_reference_describes_every_function_and_class(self):
    text = (PAGE.parent / 'reference' / 'api.rst').read_text('utf-8')
    described = []
    for name in re.findall(r'^\.\. auto\w+:: (diloco_jax[\w.]*)', text, re.M):
      found = pkgutil.resolve_name(name)
      described += [getattr(found, x) for x in getattr(found, '__all__', ())]
      described.append(found)
    names = {f'{k}.{x}' for k in PACKAGES for x in PACKAGES[k].__all__}
    names |= {x for x in entries(OWN) if x.partition('.')[0] not in RETURNED}
    self.assertIn('samples.Batches', names)
    for name in names:
      found = own_object(name)
      self.assertIn(found, described, name)
      # The page itself describes type aliases, which have no docstring.
      alias = f'.. type:: {name.rpartition(".")[2]}\n'
      self.assertTrue(found.__doc__ or alias in text, name)

  def test_the_linked_pages_have_the_other_examples(self):
    rows = re.findall(r'^\| (`.*`) \| \[.*\]\(([^)#]+)', LINKED, re.M)
    self.assertLen(rows, LINKED.count('\n| `'))
    self.assertNotEmpty(rows)
    for names, link in rows:
      text = (PAGE.parent / link).read_text('utf-8')
      for name in ENTRY.findall(names):
        pkgutil.resolve_name(f'diloco_jax.{name}')
        use = rf'\b{name.rpartition(".")[2]}(\(| import )'
        self.assertTrue(re.search(use, text), f'{link} does not use {name}')


class NamesTest(absltest.TestCase):
  @pytest.mark.integration
  def test_a_plain_import_is_lazy_and_lists_the_names(self):
    code = (
      'import sys, diloco_jax as d;'
      ' assert {*d.__all__, "algorithm", "config", "tasks"} <= set(dir(d));'
      ' assert d.config.resolve and "jax" not in sys.modules;'
      ' assert d.algorithm.diloco'
    )
    subprocess.run([sys.executable, '-c', code], check=True)

  def test_help_describes_every_function(self):
    text = pydoc.render_doc(diloco_jax)
    for name in diloco_jax.__all__:
      self.assertIn(getattr(diloco_jax, name).__doc__.splitlines()[0], text)

  def test_type_checkers_see_the_same_objects(self):
    (block,) = (
      x
      for x in ast.parse(inspect.getsource(diloco_jax)).body
      if isinstance(x, ast.If)
    )
    seen = {}
    exec(ast.unparse(block.body), {}, seen)
    public = [x for x in dir(diloco_jax) if not x.startswith('_')]
    self.assertEqual(seen, {x: getattr(diloco_jax, x) for x in public})


class ExamplesTest(absltest.TestCase):
  def setUp(self):
    super().setUp()
    self.enter_context(contextlib.chdir(self.create_tempdir().full_path))
    self.enter_context(np.printoptions())  # The page changes them.

  def definitions(self):
    """Returns the page's imports, config, task and functions, without a run."""
    names = {'algorithm': algorithm}
    for block in CODE_BLOCK.finditer(TEXT):
      is_setup = block.start() < TEXT.index('## `run`')
      is_function = block[2].startswith(('def run_syncer', 'def fine_tune'))
      if block[1] == 'python' and (is_setup or is_function):
        exec(block[2], names)
    names['batches'] = names['task'].batches
    return names

  def start_syncer(self, names):
    """Returns the future of the page's syncer, its address and its token."""
    addresses, serve = queue.SimpleQueue(), grpc.serve

    def serve_and_announce(*args, **kwargs):
      endpoint = serve(*args, **kwargs)
      addresses.put(endpoint.address)
      return endpoint

    self.enter_context(mock.patch.object(grpc, 'serve', serve_and_announce))
    # Only the main thread can install signal handlers.
    self.enter_context(mock.patch.object(signal, 'signal'))
    syncer = start(names['run_syncer'])
    address = addresses.get(timeout=TIMEOUT_S)
    token = pathlib.Path('runs/second/token').read_text('utf-8').strip()
    return syncer, address, token

  def run_docstrings(self, objects, names):
    """Returns the names of the objects that have examples."""
    runner = doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS)
    found = []
    for name, x in objects.items():
      parser, report = doctest.DocTestParser(), []
      test = parser.get_doctest(x.__doc__ or '', names, name, None, 0)
      outcome = runner.run(test, out=report.append)
      self.assertEqual(outcome.failed, 0, ''.join(report))
      if outcome.attempted:
        found.append(name)
    return found

  @pytest.mark.integration
  def test_the_docstrings(self):
    objects = {x: getattr(p, x) for p in PACKAGES.values() for x in p.__all__}
    del objects['connect']  # It needs a syncer.
    found = self.run_docstrings(objects, self.definitions())
    self.assertContainsSubset(['run', 'load', 'sweep', 'diloco'], found)

  def test_the_docstring_of_connect(self):
    names = self.definitions()
    names['config'].islands = 1
    names['run_config'] = config_lib.resolve(names['config'])
    syncer, names['address'], names['token'] = self.start_syncer(names)
    names['params'], _ = names['task'].init(None)
    names['train_step'] = lambda params: {k: x + 1 for k, x in params.items()}
    # A doctest runner would also capture what the syncer's thread prints.
    code = doctest.script_from_examples(diloco_jax.connect.__doc__)
    start(exec, code, names).result(TIMEOUT_S)
    self.assertEqual(names['island'].stop_reason, 'finished')
    self.assertEqual(syncer.result(TIMEOUT_S), 0)

  def test_the_example_of_a_language_model(self):
    base = tiny_models.write(pathlib.Path('base').absolute())
    (base / 'chat_template.jinja').write_text(
      '{% for x in messages %}{{ x.content }}{{ eos_token }}{% endfor %}'
    )
    pathlib.Path('text.txt').write_text('The sea carries every boat. ' * 200)
    config = tiny_models.config(base, data__path='text.txt')
    self.definitions()['fine_tune'](config, pathlib.Path('out'))
    self.assertNotEmpty(tiny_models.read(pathlib.Path('out')))

  def run_examples(self, page=PAGE):
    """Runs a page from top to bottom, and returns the names it defines."""
    names, text = {}, page.read_text('utf-8')
    runner = doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS)
    for block in CODE_BLOCK.finditer(text):
      line = text.count('\n', 0, block.start(2))
      if block[1] == 'python':
        exec(compile('\n' * line + block[2], page, 'exec'), names)
        continue
      test = doctest.DocTestParser().get_doctest(
        block[2], names, page.name, str(page), line
      )
      report = []
      outcome = runner.run(test, out=report.append, clear_globs=False)
      self.assertEqual(outcome.failed, 0, ''.join(report))
      self.assertGreater(outcome.attempted, 0)
      names |= test.globs
    return names

  def test_the_tutorial_of_the_transformation(self):
    self.assertIn('tx', self.run_examples(PAGE.with_name('transformation.md')))

  def test_the_examples_give_the_stated_output(self):
    names = self.run_examples()

    # The examples of serve, join and connect form one run, here in threads.
    # It is synchronous, so that the result does not depend on their speeds.
    config = names['config']
    config.preset, config.sync.fragments = 'diloco', 1
    config.outer.lr, config.outer.momentum = 1.0, 0.0
    names['run_config'] = config_lib.resolve(config)
    syncer, address, token = self.start_syncer(names)
    island = start(names['run_island'], address)
    loop = start(names['train_island'], address, token)
    np.testing.assert_allclose(loop.result(TIMEOUT_S)['w'], [1, -2], atol=0.05)
    self.assertEqual(island.result(TIMEOUT_S), 0)
    self.assertEqual(syncer.result(TIMEOUT_S), 0)


if __name__ == '__main__':
  absltest.main()
