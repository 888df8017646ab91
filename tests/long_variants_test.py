"""The list of long variants names tests that exist."""

import pathlib
import re

import pytest

from tests import long_variants


@pytest.mark.parametrize('file', long_variants.IN_CI)
def test_each_name_is_a_test(file):
  # A test class may inherit from one in another file of its folder.
  folder = (pathlib.Path(__file__).parent / file).resolve(strict=True).parent
  source = ''.join(x.read_text() for x in folder.glob('*_test.py'))
  assert set(long_variants.IN_CI[file]) <= set(
    re.findall(r'def test_(\w+)', source)
  )
