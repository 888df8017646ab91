"""The advice of errors and warnings also works for a run with a method."""

import ast
import pathlib
import re

import pytest

import diloco_jax
from diloco_jax.config import method as method_lib
from diloco_jax.training import skipping
from tests.comparisons import regression
from tests.methods import asynchronous_test

PACKAGE = pathlib.Path(diloco_jax.__file__).parent


@pytest.mark.integration
def test_no_message_advises_a_setting_that_a_method_refuses():
  refused = '|'.join(map(re.escape, method_lib.OPTIONS))
  advice = re.compile(rf'\b(lower|raise|set|check|tune) ({refused})\b')
  found = {
    path.name
    for path in PACKAGE.rglob('*.py')
    for node in ast.walk(ast.parse(path.read_text('utf-8')))
    if isinstance(node, ast.Constant) and advice.search(str(node.value))
  }
  # That file speaks only of runs with a built-in optimizer.
  assert found == {'learning_rates.py'}


@pytest.mark.integration
def test_a_diverged_method_trains_with_a_lower_rate_in_method_args():
  settings = {'method': 'diloco', 'islands': 2, 'steps': 16, 'sync.period': 4}
  with pytest.raises(skipping.DivergedError, match=r'diverged.*method_args'):
    regression.train(settings | {'method_args': {'lr': 1e30}})
  result = regression.train(settings | {'method_args': {'lr': 0.01}})
  assert result.summary['status'] == 'ok'


@pytest.mark.integration
def test_a_method_keeps_overwritten_steps_if_it_is_overridden(capfd):
  def warnings(more):
    settings = {'launch.unequal': '1.launch.speed=0.2,2.launch.speed=0.2'}
    asynchronous_test.train(settings | more, method='decoupled_diloco')
    return re.findall('tokens are in the model.*', ''.join(capfd.readouterr()))

  (advice,) = warnings({})
  assert 'sync.adopt=rebase' in advice and 'method_overrides' in advice
  assert not warnings(
    {'sync.adopt': 'rebase', 'method_overrides': 'sync.adopt'}
  )
