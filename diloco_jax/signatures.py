"""Reads the signatures of users' functions."""

from collections.abc import Callable
import inspect
import sys


def of(function: Callable[..., object]) -> inspect.Signature:
  """Returns a signature, even if only a type checker imports its annotations."""
  if sys.version_info < (3, 14):
    return inspect.signature(function)
  import annotationlib

  lenient = annotationlib.Format.FORWARDREF
  return inspect.signature(function, annotation_format=lenient)


def takes(function: Callable[..., object], name: str) -> bool:
  """Returns whether a function has a parameter of this name, or `**kwargs`."""
  parameters = of(function).parameters.values()
  return any(x.name == name or x.kind == x.VAR_KEYWORD for x in parameters)
