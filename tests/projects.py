"""Temporary folders of a user's modules."""

from concurrent import futures
import pathlib
import sys
import threading
from unittest import mock

from diloco_jax.host.extensions import loader


def make(test, **modules):
  """Writes the modules; what the test imports and trusts ends with it."""
  folder = pathlib.Path(test.create_tempdir().full_path).resolve()
  for name, source in modules.items():
    (folder / f'{name}.py').write_text(source)
  test.enter_context(mock.patch.object(sys, 'path', list(sys.path)))
  test.enter_context(
    mock.patch.multiple(loader, _trusted=set(), _folders=[], _appended=set())
  )

  def forget():
    for file in folder.glob('*.py'):
      sys.modules.pop(file.stem, None)

  test.addCleanup(forget)
  return folder


def in_background(function, *args):
  """Returns the future of a daemon thread, so that a failure cannot hang."""
  future = futures.Future()

  def run():
    try:
      future.set_result(function(*args))
    except Exception as error:
      future.set_exception(error)

  threading.Thread(target=run, daemon=True).start()
  return future
