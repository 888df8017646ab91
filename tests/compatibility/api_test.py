"""The names, import paths and signatures of every release keep working."""

import ast
import functools
import importlib
import importlib.util
import inspect
import json
import os
import pathlib
import pickle
import runpy
import subprocess
import sys
import traceback

from absl.testing import absltest
import pytest

HERE = pathlib.Path(__file__).parent
RELEASES = (
  'v0_1_0', 'f1fb748', 'c79ef4d', 'd643459', '6b95758', '25ae3249', 'fb0ec495',
  'bf78f2da', '3482ee0d', '4fe3ef9f',
)  # fmt: skip
NEWEST = RELEASES[-1]
# Their import takes seconds, and does not depend on this package.
LIBRARIES = (
  'flax.linen', 'flax.nnx', 'grain', 'grpc', 'matplotlib.figure',
  'ml_collections', 'optax', 'orbax.checkpoint',
)  # fmt: skip

# A new run gets the newest value of these, and a stored run keeps its own.
VERSIONS = (': sync.revision', ': data.reader', 'DataOptions(reader)')

# The README, the docs and the notebooks use these. '' is the package itself.
DOCUMENTED = (
  '', 'algorithm', 'chaos.plan', 'chaos.real', 'config', 'config_fleet',
  'data.samples', 'data.sources', 'errors', 'launch', 'launch.assembly',
  'launch.virtual', 'tasks.base', 'telemetry.samples',
)  # fmt: skip
# Classes whose instances the documented functions return.
RETURNED = (
  'island.hook:Island', 'island.trainer:Trainer', 'launch.loading:Trained',
  'launch.results:RunResult', 'launch.threads:ThreadRun',
  'tasks.language_model:LanguageModelTask',
)  # fmt: skip
RETURNED_FUNCTIONS = ('init', 'update', 'send', 'receive', 'merge')
# Modules that are run with `python -m` or imported by the experiment scripts.
IMPORTED = {
  '': 'config_json run_config',
  'algorithm': 'fragments',
  'data': 'feed',
  'island': 'anchors gang parts',
  'launch': (
    'connecting gathering meeting plan_report planning ray_manifest results'
    ' role shards tpu_vm'
  ),
  'protocol': (
    'admission adoption borrowing guard island_state island_turn leases ledger'
    ' membership merging messages recovering recovery rounds schedule settings'
    ' syncer syncer_state turn'
  ),
  'runtime': 'loop',
  'simulation': (
    'arrays checkers checking command compute coverage elastic liveness'
    ' network scenario swarm world'
  ),
  'simulation.fleet': (
    'command figures model scavenging settings timelines utilisation'
  ),
  'syncer': 'store',
  'telemetry': 'lines tape',
  'transport': 'base grpc',
}


def module(*parts):
  return importlib.import_module('.'.join(filter(None, ['diloco_jax', *parts])))


def find(path):
  """Returns the object at 'module:name' or 'module:Class.name'."""
  where, _, name = path.partition(':')
  return functools.reduce(getattr, name.split('.'), module(where))


def parameters(thing):
  """Returns a signature such as 'a b= * c **d', or None for other objects."""
  if not callable(thing):
    return None
  try:
    found = inspect.signature(thing).parameters.values()
  except ValueError:  # a class with a built-in constructor
    return None
  words = []
  for x in found:
    if x.kind == x.KEYWORD_ONLY and not any(w[0] == '*' for w in words):
      words.append('*')
    stars = {x.VAR_POSITIONAL: '*', x.VAR_KEYWORD: '**'}.get(x.kind, '')
    words.append(stars + x.name + ('' if x.default is x.empty else '='))
  return ' '.join(words)


def describe():
  """Returns the parameters of every public name of the installed package."""
  paths = list(RETURNED)
  for where in DOCUMENTED:
    found = module(where)
    names = getattr(found, '__all__', None) or [
      name
      for name, x in vars(found).items()
      if name.isupper() or getattr(x, '__module__', '') == found.__name__
    ]
    paths += [f'{where}:{name}' for name in names if name[0] != '_']
  for path in list(paths):
    if inspect.isclass(find(path)):
      names = (x for x in vars(find(path)) if hasattr(find(path), x))
      paths += [f'{path}.{x}' for x in names if x[0] != '_']
  return {path: parameters(find(path)) for path in sorted(paths)}


def defined(owner, statements, prefix=''):
  """Yields 'name' or 'name(a,b=)' for each public name that they define."""
  for node in statements:
    has_signature = isinstance(node, (ast.FunctionDef, ast.ClassDef))
    if has_signature:
      names = [node.name]
    elif isinstance(node, (ast.Assign, ast.AnnAssign)):
      targets = node.targets if isinstance(node, ast.Assign) else [node.target]
      names = [x.id for t in targets for x in ast.walk(t) if hasattr(x, 'id')]
    else:
      continue
    # A field without a default appears only among its class's parameters.
    for name in (x for x in names if x[0] != '_' and hasattr(owner, x)):
      value = getattr(owner, name)
      words = parameters(value) if has_signature else None
      call = '' if words is None else f'({words.replace(" ", ",")})'
      yield prefix + name + call
      if isinstance(node, ast.ClassDef):
        yield from defined(value, node.body, f'{prefix}{name}.')


def describe_all():
  """Returns a line of public names for every module of the package."""
  root, lines = pathlib.Path(module().__file__).parent, {}
  for path in sorted(root.rglob('*.py')):
    if path.stem != '__main__':
      parts = path.relative_to(root).with_suffix('').parts
      where = '.'.join(x for x in parts if x != '__init__')
      found = module(where)
      names = defined(found, ast.parse(path.read_text('utf-8')).body)
      lines[where] = ' '.join([*names, *vars(found).get('__all__', ())])
  return lines


def inner_functions():
  """Returns the signatures of the functions in the optimizers that we return."""
  found = {}
  for package in 'algorithm', 'methods':
    folder = pathlib.Path(module(package).__file__).parent
    for path in sorted(folder.glob('*.py')):
      for outer in ast.parse(path.read_text('utf-8')).body:
        is_public = isinstance(outer, ast.FunctionDef) and outer.name[0] != '_'
        for x in outer.body if is_public else ():
          if isinstance(x, ast.FunctionDef) and x.name in RETURNED_FUNCTIONS:
            names = (y.arg for y in x.args.args)
            found[f'{path.stem}:{outer.name}.{x.name}'] = ' '.join(names)
  return found


def released_modules():
  """Yields (module, {name: signature or None}) for each release."""
  for release in RELEASES:
    listing = json.loads((HERE / release / 'names.json').read_text('utf-8'))
    for where, line in listing.items():
      names = {'__name__': None}
      for entry in line.split():
        name, call, words = entry.removesuffix(')').partition('(')
        if call or name not in names:  # `__all__` repeats names.
          names[name] = words.replace(',', ' ') if call else None
      yield where, names


def released_signatures():
  """Yields ('module:name', signature or None) from all stored listings."""
  for release in RELEASES:
    listing = json.loads((HERE / release / 'api.json').read_text('utf-8'))
    yield from listing.items()
  for where, names in released_modules():
    yield from ((f'{where}:{x}', old) for x, old in names.items())


def _is_plain(value):
  if isinstance(value, tuple):
    return all(map(_is_plain, value))
  return value is None or isinstance(value, (bool, int, float, str))


def default_values():
  """Returns the plain defaults of released functions, classes and settings."""
  found = {}
  for path, signature in dict(released_signatures()).items():
    if signature and '=' in signature:
      for x in inspect.signature(find(path)).parameters.values():
        if _is_plain(x.default):
          found[f'{path}({x.name})'] = repr(x.default)
  config, schema = module('config'), module('config.schema')
  for task in module('config.tasks').OPTIONS:
    for path, x in schema.declarations(task).items():
      found[f'{task}: {path}'] = repr((x.default, x.fallback))
  for name in module('config.presets').PRESETS:
    chosen = config.default_config()
    chosen.preset = name
    resolved = schema.to_flat(config.resolve(chosen))
    found |= {
      f'{name}: {x}': repr(resolved[x])
      for x in schema.GIVEN_PATHS
      if x in resolved
    }
  return found


def import_first(paths):
  """Prints the exit code of a child process for each path and form of import.

  A child has imported nothing of the package, and must find all released names
  in the module that the statement gives it.
  """
  for library in LIBRARIES:
    importlib.import_module(library)
  assert 'diloco_jax' not in sys.modules
  released = list(released_modules())
  for where in paths:
    path = f'diloco_jax.{where}'
    package, _, last = path.rpartition('.')
    names = {x for old, listed in released if old == where for x in listed}
    for code in (
      f'import {path}; found = {path}',
      f'from {package} import {last} as found',
    ):
      if not (child := os.fork()):
        try:
          scope = {}
          exec(code, scope)
          assert scope['found'] is sys.modules.get(path, scope['found'])
          assert inspect.ismodule(scope['found'])
          for name in names:
            functools.reduce(getattr, name.split('.'), scope['found'])
        except BaseException:
          print(code, traceback.format_exc(), file=sys.stderr, flush=True)
          os._exit(1)
        os._exit(0)
      print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)


def accepts_old_calls(old, new):
  """Returns whether every call that fits `old` means the same with `new`."""

  def positional(signature):
    return signature.partition('*')[0].replace('=', '').split()

  def required(signature):
    return {x for x in signature.split() if x[0] != '*' and x[-1] != '='}

  def names(signature):
    return set(signature.replace('=', '').split()) - {'*'}

  return (
    positional(new)[: len(positional(old))] == positional(old)
    and names(old) <= names(new)
    and required(new) <= required(old)
  )


class ApiTest(absltest.TestCase):
  @pytest.mark.integration
  def test_released_names_accept_the_same_calls(self):
    broken = []
    for path, old in released_signatures():
      try:
        new = parameters(find(path))
      except (AttributeError, ImportError) as e:
        broken.append(f'{path}: {e}')
        continue
      if old is not None and (new is None or not accepts_old_calls(old, new)):
        broken.append(f'{path}: took ({old}), takes ({new})')
    self.assertEmpty(broken, '\n'.join(broken))

  @pytest.mark.integration
  def test_default_values_are_those_of_the_newest_release(self):
    old = json.loads((HERE / NEWEST / 'defaults.json').read_text('utf-8'))
    new = default_values()
    changed = {
      name: f'{value} has become {new.get(name)}'
      for name, value in old.items()
      if new.get(name) != value and not name.endswith(VERSIONS)
    }
    self.assertEmpty(changed)

  def test_returned_functions_keep_the_names_of_their_arguments(self):
    old = json.loads((HERE / NEWEST / 'inner.json').read_text('utf-8'))
    new = inner_functions()
    self.assertNotEmpty(old)
    for name, signature in old.items():
      self.assertStartsWith(f'{new.get(name)} ', f'{signature} ', name)

  @pytest.mark.integration
  def test_pickles_find_the_released_classes_and_functions(self):
    for path in dict(released_signatures()):
      where, _, name = path.partition(':')
      if where and '.' not in name and callable(found := find(path)):
        stored = f'cdiloco_jax.{where}\n{name}\n.'.encode()
        self.assertEqual(pickle.loads(stored), found, path)

  def test_a_moved_module_runs_by_its_old_path(self):
    names = runpy.run_module('diloco_jax.launch.cluster.summarizer')
    self.assertIn('Summarizer', names)
    self.assertIsNone(
      importlib.util.find_spec('diloco_jax.launch.roles.nothing')
    )

  def test_released_modules_import(self):
    for package, names in IMPORTED.items():
      for name in names.split():
        old = '.'.join(filter(None, [package, name]))
        self.assertIs(module(old), module(module('moved').MOVED.get(old, old)))

  @pytest.mark.slow
  @pytest.mark.untimed
  def test_a_moved_module_of_each_package_imports_in_a_fresh_interpreter(self):
    last = {x.rpartition('.')[0]: x for x in module('moved').MOVED}
    self.check_first_imports(last.values())

  @pytest.mark.extended
  def test_all_modules_import_in_a_fresh_interpreter(self):
    self.check_first_imports({x for x, _ in released_modules() if x})

  def check_first_imports(self, paths):
    done = subprocess.run(
      [sys.executable, __file__, '--import-first', *sorted(paths)],
      env={**os.environ, 'PYTHONPATH': str(HERE.parents[1])},
      capture_output=True,
      text=True,
      check=True,
    )
    self.assertEqual(done.stdout.split(), ['0'] * 2 * len(paths), done.stderr)

  def test_breaking_signatures_are_detected(self):
    old = 'a b= * c='
    for new in (old, 'a b= d= * c= e=', 'a= b= c='):
      self.assertTrue(accepts_old_calls(old, new), new)
    for new in ('a d= b= * c=', 'a b * c=', 'a b=', 'a * b= c=', f'{old} e'):
      self.assertFalse(accepts_old_calls(old, new), new)


if __name__ == '__main__':
  if sys.argv[1:] == ['--describe']:
    print(json.dumps(describe(), indent=0))
  elif sys.argv[1:] == ['--describe-all']:
    print(json.dumps(describe_all(), indent=0))
  elif sys.argv[1:] == ['--inner']:
    print(json.dumps(inner_functions(), indent=0))
  elif sys.argv[1:] == ['--defaults']:
    print(json.dumps(default_values(), indent=0))
  elif sys.argv[1:2] == ['--import-first']:
    import_first(sys.argv[2:])
  else:
    absltest.main()
