"""Which of Muon's hidden matrices are reported as guesses."""

import importlib
import re

import jax
import jax.numpy as jnp
import pytest

from diloco_jax import algorithm
from diloco_jax import config as config_lib
from diloco_jax.algorithm import ambiguity
from diloco_jax.runs import assembly
from diloco_jax.runs.saved_models import tensor_list

GUESSED = {
  'layers/mlp/wi/kernel': ((32, 4, 64), 'ibo'),
  'layers/mlp/wo/kernel': ((64, 4, 32), 'ibo'),
  'layers/attention/query/kernel': ((32, 4, 2, 16), 'iboo'),
  'layers/attention/out/kernel': ((2, 4, 16, 32), 'ibio'),
  'tok_emb': ((100, 32), ':embedding'),
  'pos_emb/weight': ((16, 32), ':embedding'),
  'output/kernel': ((32, 100), ':other'),
}
CLEAR = {
  'blocks/mlp/wi/kernel': (4, 32, 64),
  'blocks/mlp/wo/kernel': (4, 64, 32),
  'experts/up': (64, 8, 16),
  'experts/down': (64, 16, 8),
  'layer_0/attention/output/kernel': (32, 32),
  'stem/conv/kernel': (3, 3, 8, 16),
  'membrane/kernel': (8, 8),
  'embed': (100, 32),
}


def test_the_ambiguous_tensors_and_their_other_readings():
  shapes = CLEAR | {name: shape for name, (shape, _) in GUESSED.items()}
  found = dict(ambiguity.alternatives(shapes, 'auto'))
  assert found == {name: reading for name, (_, reading) in GUESSED.items()}


def warning(params, folder, capsys, rules=None):
  config = config_lib.default_config()
  config.inner.optimizer, config.sync.tensors = 'muon', rules
  folder.mkdir()
  tensor_list.record(config_lib.resolve(config), params, folder)
  return capsys.readouterr().err


def test_both_advised_settings_have_their_effect(tmp_path, capsys):
  params = {name: jnp.zeros(shape) for name, (shape, _) in GUESSED.items()}
  said = warning(params, tmp_path / 'first', capsys)
  other, confirmed = re.findall("sync.tensors='(.*?)'", said)
  found = algorithm.describe(params, other)
  assert found['layers/mlp/wi/kernel'].matrices((32, 4, 64)) == (4, 32, 64)
  assert found['layers/attention/out/kernel'].matrices((2, 4, 16, 32)) == (
    4,
    32,
    32,
  )
  assert {found[x].role for x in ('tok_emb', 'output/kernel')} == {
    'embedding',
    'other',
  }
  assert algorithm.describe(params, confirmed) == algorithm.describe(params)
  assert not warning(params, tmp_path / 'other', capsys, other)
  assert not warning(params, tmp_path / 'confirmed', capsys, confirmed)


@pytest.mark.integration
@pytest.mark.parametrize(
  'name', ['pretrain_1b', 'lm_moe', 'moe_tiny', 'bert_tiny', 'resnet18']
)
def test_the_shipped_models_have_none(name):
  module = importlib.import_module(f'diloco_jax.config.builtin.{name}')
  run = config_lib.resolve(module.get_config())
  params = assembly.param_shapes(assembly.make_task(run), 0)
  sizes = (x.shape for x in jax.tree.leaves(params))
  shapes = dict(zip(algorithm.leaf_names(params), sizes, strict=True))
  assert not list(ambiguity.alternatives(shapes, 'auto'))
