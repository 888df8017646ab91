"""Finds what the user's module or notebook assigns to a variable.

A variable is named `x` if it is global, `local x` in a function, `.x` as an attribute
of any class or object, and `['x']` as an item of any dictionary.
"""

import ast
from collections.abc import Iterator, Mapping
import functools
import os
import pathlib
import socket
import types
from typing import NamedTuple

_Expressions = dict[str, list[ast.expr]]

# What these return differs from process to process, without any edit.
_VARYING_MODULES = ('datetime', 'secrets', 'tempfile', 'time', 'uuid')
_VARYING_FUNCTIONS = (os.getpid, socket.gethostname)


class _Assignment(NamedTuple):
  text: str  # The assigned expressions, without comments and formatting.
  varies: bool  # Whether they use the clock, a temporary name or the like.


def _sources(namespace: Mapping[str, object]) -> list[str | bytes]:
  """Returns the module's file, or the cells that IPython has executed."""
  cells = namespace.get('_ih')
  if isinstance(cells, list):
    return cells
  try:
    return [pathlib.Path(str(namespace['__file__'])).read_bytes()]
  except (KeyError, OSError):
    return []


def _pairs(
  target: ast.expr, value: ast.expr, scope: str
) -> Iterator[tuple[str, ast.expr]]:
  """Yields the name of each part of a target, with the expression that it gets."""
  match target:
    case ast.Name(name):
      yield scope + name, value
    case ast.Attribute(attr=name):
      yield f'.{name}', value
    case ast.Subscript(slice=ast.Constant(key)):
      yield f'[{key!r}]', value
    case ast.Tuple(parts) | ast.List(parts):
      values = [value] * len(parts)
      if isinstance(value, ast.Tuple) and len(value.elts) == len(parts):
        values = value.elts
      for part, own in zip(parts, values, strict=True):
        yield from _pairs(part, own, scope)


def _assigned(parent: ast.AST, scope: str) -> Iterator[tuple[str, ast.expr]]:
  for node in ast.iter_child_nodes(parent):
    match node:
      case ast.Assign(targets, value):
        for target in targets:
          yield from _pairs(target, value, scope)
      case ast.AnnAssign(target, value=ast.expr() as value):
        yield from _pairs(target, value, scope)
      case ast.FunctionDef():
        yield from _assigned(node, 'local ')
      case ast.ClassDef():
        yield from _assigned(node, '.')
      case ast.stmt() | ast.ExceptHandler():
        yield from _assigned(node, scope)


@functools.lru_cache(maxsize=1024)
def _expressions(source: str | bytes) -> _Expressions:
  try:
    tree = ast.parse(source)
  except (SyntaxError, ValueError):  # A notebook remembers failed cells too.
    return {}
  found: _Expressions = {}
  for name, value in _assigned(tree, ''):
    found.setdefault(name, []).append(value)
  return found


class Index:
  """The assignments of one namespace. In a notebook, a name's last cell counts."""

  def __init__(self, namespace: Mapping[str, object]):
    self._namespace = namespace
    self._expressions: _Expressions = {}
    self._found: dict[str, _Assignment] = {}
    for source in _sources(namespace):
      self._expressions |= _expressions(source)

  def find(self, name: str) -> _Assignment:
    """Returns what is assigned to a variable, which may be an empty text.

    If its value varies, the text also covers the globals that it is made from.
    """
    if name not in self._found:
      used = list(self._used(name, {name}))
      varies = any(self._varies(x) for y in used for x in ast.walk(y))
      own = used if varies else self._expressions.get(name, [])
      self._found[name] = _Assignment(';'.join(map(ast.unparse, own)), varies)
    return self._found[name]

  def _used(self, name: str, seen: set[str]) -> Iterator[ast.expr]:
    for expression in self._expressions.get(name, ()):
      yield expression
      for node in ast.walk(expression):
        if isinstance(node, ast.Name) and node.id not in seen:
          seen.add(node.id)
          yield from self._used(node.id, seen)

  def _value(self, node: ast.AST) -> object:
    """Returns the global, or the member of a module, that a node names."""
    if isinstance(node, ast.Attribute):
      owner = self._value(node.value)
      is_module = isinstance(owner, types.ModuleType)
      return vars(owner).get(node.attr) if is_module else None
    return self._namespace.get(node.id) if isinstance(node, ast.Name) else None

  def _varies(self, node: ast.AST) -> bool:
    value = self._value(node)
    if isinstance(value, types.ModuleType):
      return value.__name__ in _VARYING_MODULES
    if isinstance(value, (type, types.FunctionType, types.BuiltinFunctionType)):
      return value.__module__ in _VARYING_MODULES or value in _VARYING_FUNCTIONS
    return False
