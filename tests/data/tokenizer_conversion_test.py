"""A subprocess converts a tokenizer unless `transformers` is already imported."""

import importlib
import sys

import pytest

from diloco_jax.data.text import tokenizer_conversion
from tests.models.pretrained import tiny_models

pytestmark = pytest.mark.integration


def test_a_subprocess_gives_the_same_tokenizer(tmp_path, monkeypatch):
  folder = tiny_models.write(tmp_path / 'model')
  importlib.import_module('transformers')
  here = tokenizer_conversion.converted(folder, ['*.json'], tmp_path / 'a')
  monkeypatch.delitem(sys.modules, 'transformers')
  apart = tokenizer_conversion.converted(folder, ['*.json'], tmp_path / 'b')
  assert apart == here and here.end == tiny_models.END
  assert 'transformers' not in sys.modules
