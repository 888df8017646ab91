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
  tests = tuple(re.findall(r'def test_(\w+)', source))
  for name in long_variants.IN_CI[file]:  # absl appends the name of a variant.
    assert name in tests or name.startswith(tuple(f'{x}_' for x in tests)), name
