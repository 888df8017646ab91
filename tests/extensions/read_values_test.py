"""The digests of a task's variables follow each edit, and nothing else."""

import itertools
import sys
import types

import pytest

from diloco_jax.extensions import read_values

IMPORTS = """
import argparse, collections, dataclasses, datetime, enum, functools, os, pathlib
import re, tempfile, time, types, typing, uuid
from time import perf_counter
import jax, ml_collections, numpy as np
import helpers
"""
TASK = """
class Task:
  def batches(self, split, lease):
    return self._rows(lease)
  def _rows(self, lease):
    return ({read} for _ in range(lease))
task = Task()
"""
ATTRIBUTES = 'class D(dict): __getattr__ = dict.get\n'
# Each has a 7, which the test changes. It is a task's setup, the expression that the
# task reads, a later cell, and the module `helpers`.
READ = [
  ['X = 7'],
  ['X = [1, {"a": (7,)}]'],
  ['X = {7: 1}'],
  ['X = {"a", "b7"}'],
  ['X = [1]; X.append(7)'],
  ['X = collections.defaultdict(int, a=7)', 'X["a"]'],
  ['X = collections.deque([7])'],
  ['X = np.arange(3) + 7'],
  ['X = np.array([None, 7])'],
  ['X = jax.numpy.full(2, 7)'],
  ['X = argparse.Namespace(a=7)', 'X.a'],
  ['X = types.SimpleNamespace(a=7)'],
  ['X = ml_collections.ConfigDict({"a": {"b": 7}})', 'X.a.b'],
  ['@dataclasses.dataclass(slots=True)\nclass C: a: int\nX = C(7)'],
  ['class C(typing.NamedTuple): a: int\nX = C(7)', 'X.a'],
  ['class X: a = [7]', 'X.a'],
  ['class X: a = [7]', 'X().a'],
  ['class E(enum.Enum): A = 7\nX = E.A'],
  ['X = pathlib.Path("7")'],
  ['X = re.compile("7")'],
  ['X = np.random.default_rng(7)'],
  ['X = [np.fliplr, np.flipud][7 % 2]'],
  ['X = functools.partial(max, 7)'],
  ['A = [7]\n@functools.cache\ndef X(): return A'],
  ['A = [7]\nX = jax.jit(lambda: A)'],
  ['def X(a=[7]): return a'],
  ['X = (lambda a: lambda: a)([7])'],
  ['A = 7\nX = {"a": A, "began": time.time()}'],
  ['', 'helpers.A["a"]', '', 'A = {"a": 7}'],
  ['from helpers import X', 'X', '', 'A = [7]\ndef X(): return A'],
  ['def X():\n from helpers import A', 'X', '', 'A = [7]'],
  ['', 'self.a', 'task.a = [7]'],
  ['', 'getattr(self, "a")', 'Task.a = [7]'],
  [f'{ATTRIBUTES}X = D(a=7)', 'X.a'],
  [f'{ATTRIBUTES}X = D(a=1)\nY = 7', 'X.a + Y'],
  [
    'class D(dict): __getattr__ = dict.__getitem__\nX = D(a=1)\nY = 7',
    'X.a + Y',
  ],
  [
    'class C:\n def __getattr__(self, k): return {}[k]\nX = C()\nY = 7',
    'X.a + Y',
  ],
  ['class D(dict): get = None\nX = D(a=1)\nY = 7', 'X["a"] + Y'],
]
HARMLESS = [
  ['X = 1  # 7'],
  ['X, GRID = time.time(), [7]'],
  ['X = {"a": 1, "grid": [7]}', 'X["a"]'],
  ['X = argparse.Namespace(a=1, grid=[7])', 'X.a'],
  ['X = 1', 'X', 'Task.grid = task.results = [7]'],
  ['X = time.time()'],
  ['A = perf_counter()\nX = A + 60'],
  ['X = f"{datetime.datetime.now()} {uuid.uuid4()} {os.getpid()}"'],
  ['X = tempfile.mktemp()'],
  ['class C:\n def __init__(self): self.a = time.time()\nX = C()'],
  ['def f():\n a = time.time()\n return lambda: a\nX = f()'],
  ['', 'self.a', 'task.a = time.time()'],
  ['from helpers import X', 'X', '', 'X = time.time()'],
  [f'{ATTRIBUTES}X = D(a=1, grid=[7])', 'X.a'],
]
# The 7 stands for a value from the command line, which no assignment shows.
OPTION = 'def option(): return 7\n'
DATED = (
  'X = collections.namedtuple("C", "a day")(option(), datetime.date.today())'
)
EXEMPT = [
  [OPTION + DATED, 'X.a'],
  [OPTION + DATED],
  [OPTION + 'X = pathlib.Path(str(option()))'],
]
_names = itertools.count()


@pytest.fixture(params=['file', 'notebook'])
def digests(request, tmp_path, monkeypatch):
  """Returns a function that loads a task, as a new process or kernel would."""

  def load(name, *cells):
    module = types.ModuleType(name)
    monkeypatch.setitem(sys.modules, name, module)
    if request.param == 'file' or name == 'helpers':
      path = tmp_path / f'{next(_names)}.py'
      path.write_text('\n'.join(cells))
      module.__file__ = str(path)
    else:
      module._ih = ['', 'a cell with a syntax error', *cells]
    exec('\n'.join(cells), vars(module))
    return module

  def find(setup, read='X', later='', helpers='', **options):
    load('helpers', 'import time', helpers)
    task = load('mine', IMPORTS, setup, TASK.format(read=read), later).task
    return read_values.of_members(task, ['batches'], **options)

  return find


@pytest.mark.parametrize('case', READ, ids=str)
def test_an_edit_changes_a_digest(digests, case):
  before, after = digests(*case), digests(*(x.replace('7', '8') for x in case))
  assert before == digests(*case)
  assert any(x != after.get(name, x) for name, x in before.items())


@pytest.mark.parametrize('case', HARMLESS, ids=str)
def test_the_clock_and_unread_values_change_nothing(digests, case):
  assert digests(*case) == digests(*(x.replace('7', '8') for x in case))


@pytest.mark.parametrize('case', EXEMPT, ids=str)
def test_an_exempt_value_is_reported_but_not_compared(digests, case):
  before, same, after = {}, {}, {}
  found = digests(*case, exempt=before)
  assert found == digests(*case, exempt=same)
  assert found == digests(*(x.replace('7', '8') for x in case), exempt=after)
  assert before == same != after


def test_a_log_has_another_digest_than_the_setting_beside_it(digests):
  read = 'X["log"].append(X["a"])'
  before, after = (
    digests(f'X = {{"a": 1, "log": {x}}}', read) for x in ([], [1])
  )
  assert [k for k in before if before[k] != after[k]] == ["X['log']"]
