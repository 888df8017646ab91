"""Islands in a test can compile the same program at the same time."""

import secrets
import subprocess
from unittest import mock

from etils import epath
import jax
import pytest

from tests import companions


def test_a_program_compiles_while_its_cache_entry_is_being_written():
  number = secrets.randbits(30)  # No earlier test run has cached this program.
  path_type = type(epath.Path())
  open_file = path_type.open
  results = []

  def compile_and_run():
    results.append(int(jax.jit(lambda x: x + number)(1)))

  def open_and_compile(path, mode, **options):
    file = open_file(path, mode, **options)
    with mock.patch.object(path_type, 'open', open_file):
      compile_and_run()  # The first writer's file is still empty.
    return file

  with mock.patch.object(path_type, 'open', open_and_compile):
    compile_and_run()
  assert results == [number + 1] * 2


@pytest.mark.integration
def test_companions_also_write_atomically(monkeypatch):
  monkeypatch.setenv('PYTHONPATH', str(companions.PROJECT.parent))
  assert subprocess.call(companions.command(__file__)) == 0


if __name__ == '__main__':
  test_a_program_compiles_while_its_cache_entry_is_being_written()
