"""Runs the examples of docs/api.md, and compares its entries with the code."""

import ast
from concurrent import futures
import contextlib
import doctest
import functools
import inspect
import pathlib
import pkgutil
import queue
import re
import signal
import threading
from unittest import mock

from absl.testing import absltest
import numpy as np

import diloco_jax
from diloco_jax import algorithm
from diloco_jax import config as config_lib
from diloco_jax import tasks
from diloco_jax.island.own_loop import islands
from diloco_jax.launch.rundir import loading
from diloco_jax.launch.rundir import results
from diloco_jax.transport import grpc

PAGE = pathlib.Path(__file__).parents[1] / 'docs' / 'api.md'
TEXT = PAGE.read_text('utf-8')
CODE_BLOCK = re.compile(r'^```(python|pycon)\n(.*?)^```', re.M | re.S)
# The examples of the last section are on the pages that it links to.
OWN, _, LINKED = CODE_BLOCK.sub('', TEXT).partition('## Other modules')
ENTRY = re.compile(r'`(\w+(?:\.\w+)+)(\([^`]*\))?`')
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
TIMEOUT_S = 120


def example_nodes():
  """Yields each node of the syntax trees of the examples."""
  for language, code in CODE_BLOCK.findall(TEXT):
    if language == 'pycon':
      examples = doctest.DocTestParser().get_examples(code)
      code = ''.join(x.source for x in examples)
    yield from ast.walk(ast.parse(code))


def entries(text):
  """Returns the stated signature, or '', of each name that begins an entry."""
  heads = re.findall(r'^`[^`]+`', text, re.M)
  for table in re.findall(r'^\| Name \|.*?\n\n', f'{text}\n', re.M | re.S):
    heads += re.findall(r'^\| (.*?) \|', table, re.M)
  return dict(ENTRY.findall(' '.join(heads)))


def own_object(name):
  owners = dict(RETURNED)
  with np.printoptions():
    exec(CODE_BLOCK.search(TEXT)[2], owners)  # The page's imports.
  owner, *path = name.split('.')
  return functools.reduce(getattr, path, owners[owner])


def signature(function):
  """Returns a signature without annotations, as the page writes it."""
  parameters = [
    x.replace(annotation=x.empty)
    for x in inspect.signature(function).parameters.values()
    if x.name != 'self'
  ]
  text = str(inspect.Signature(parameters))
  return re.sub(r'<function (\w+) at \w+>', r'\1', text)


def start(function, *args):
  """Runs a function in a daemon thread, so that a failure cannot hang."""
  future = futures.Future()

  def run():
    try:
      future.set_result(function(*args))
    except Exception as error:
      future.set_exception(error)

  threading.Thread(target=run, daemon=True).start()
  return future


class EntriesTest(absltest.TestCase):
  def test_every_public_name_is_described_and_has_an_example(self):
    names = {f'{k}.{x}' for k in PACKAGES for x in PACKAGES[k].__all__}
    names |= {f'result.{x}' for x in results.RunResult._fields}
    self.assertEmpty(names - dict(ENTRY.findall(OWN)).keys())
    used = {
      ast.unparse(x).replace('resumed.', 'result.')
      for x in example_nodes()
      if isinstance(x, ast.Attribute)
    }
    self.assertEmpty((names | entries(OWN).keys()) - used)

  def test_every_exported_function_has_a_signature(self):
    functions = {
      f'{alias}.{name}'
      for alias, package in PACKAGES.items()
      for name in package.__all__
      if inspect.isfunction(getattr(package, name))
    }
    self.assertIn('A.merge', functions)
    self.assertEmpty([x for x in functions if not entries(OWN).get(x)])

  def test_the_signatures_are_the_real_ones(self):
    stated = entries(OWN) | entries(LINKED)
    objects = {x: own_object(x) for x in entries(OWN) if stated[x]}
    for name in entries(LINKED):
      objects[name] = pkgutil.resolve_name(f'diloco_jax.{name}')
    self.assertIn('island.step', objects)
    self.assertEqual(
      {x: stated[x] for x in objects if stated[x]},
      {x: signature(objects[x]) for x in objects if stated[x]},
    )

  def test_the_linked_pages_have_the_other_examples(self):
    rows = re.findall(r'^\| (`.*`) \| \[.*\]\(([^)#]+)', LINKED, re.M)
    self.assertLen(rows, LINKED.count('\n| `'))
    self.assertNotEmpty(rows)
    for names, link in rows:
      text = (PAGE.parent / link).read_text('utf-8')
      for name, _ in ENTRY.findall(names):
        use = rf'\b{name.rpartition(".")[2]}(\(| import )'
        self.assertTrue(re.search(use, text), f'{link} does not use {name}')


class ExamplesTest(absltest.TestCase):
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
    self.enter_context(contextlib.chdir(self.create_tempdir().full_path))
    self.enter_context(np.printoptions())  # The page changes them.
    names = self.run_examples()

    # The examples of serve, join and connect form one run, here in threads.
    # It is synchronous, so that the result does not depend on their speeds.
    config = names['config']
    config.preset, config.sync.fragments = 'diloco', 1
    config.outer.lr, config.outer.momentum = 1.0, 0.0
    names['run_config'] = config_lib.resolve(config)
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
    island = start(names['run_island'], address)
    loop = start(names['train_island'], address, token)
    np.testing.assert_allclose(loop.result(TIMEOUT_S)['w'], [1, -2], atol=0.05)
    self.assertEqual(island.result(TIMEOUT_S), 0)
    self.assertEqual(syncer.result(TIMEOUT_S), 0)


if __name__ == '__main__':
  absltest.main()
