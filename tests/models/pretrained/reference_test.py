"""Imports and exports against `transformers`; needs the extra `reference`."""

import importlib.util
import pathlib

import jax
import numpy as np
import pytest

from diloco_jax import config as config_lib
from diloco_jax.cli.subcommands import export
from diloco_jax.data.text import tokenizer
from diloco_jax.host.fs import hub
from tests.data import tokenizer_test
from tests.models.pretrained import tiny_models

pytestmark = [
  pytest.mark.slow,
  pytest.mark.untimed,
  pytest.mark.filterwarnings('default'),
]
ROOT = pathlib.Path(__file__).parents[3]
TEXT = 'The sea  carries\n\tevery ü boat, 123 😀.'


def reference_model(folder):
  torch = pytest.importorskip('torch')
  transformers = pytest.importorskip('transformers')
  model, info = transformers.AutoModelForCausalLM.from_pretrained(
    folder, dtype=torch.float32, output_loading_info=True
  )
  assert not any(info.values()), info
  return model


def assert_same_logits(task, params, folder, tokens=tiny_models.TOKENS):
  torch = pytest.importorskip('torch')
  tokens = tokens % task.model.vocab
  with torch.inference_mode():
    wanted = reference_model(folder)(torch.tensor(tokens)).logits.numpy()
  got = jax.jit(task.logits)(params, tokens)
  print(f'largest difference in logits: {np.abs(got - wanted).max():.1e}')
  np.testing.assert_allclose(got, wanted, atol=1e-3, rtol=0)


def assert_same_tokens(task, folder):
  transformers = pytest.importorskip('transformers')
  theirs = transformers.AutoTokenizer.from_pretrained(folder)
  ours = tokenizer.load(task.data.tokenizer)
  ids = list(ours.encode([TEXT])[0])
  assert theirs(TEXT)['input_ids'] == tokenizer.prefix(ours) + ids
  # With a bare sentencepiece file, `transformers` spells out byte pieces.
  if task.data.tokenizer.endswith('.model'):
    ids = list(ours.encode(['hello world'])[0])
  assert theirs.decode(ids) == ours.decode(ids)
  if ours.end is not None:
    assert theirs.eos_token_id == ours.end


@pytest.mark.parametrize('name', tiny_models.CONFIGS)
def test_random_checkpoints(tmp_path, name):
  source = tiny_models.write(tmp_path / 'source', name)
  task, params = tiny_models.untrained_run(tmp_path / 'run', source)
  assert_same_logits(task, params, source)
  export.export(tmp_path / 'run', tmp_path / 'out')
  assert_same_logits(task, params, tmp_path / 'out')
  assert_same_tokens(task, tmp_path / 'out')
  # The shards and the spelling of config.json that `transformers` writes.
  saved = tmp_path / 'saved'
  reference_model(source).save_pretrained(saved, max_shard_size='20KB')
  assert len(list(saved.glob('*.safetensors'))) > 1
  assert_same_logits(*tiny_models.imported(saved)[1:], source)


@pytest.mark.parametrize(
  'settings',
  [
    {},
    dict(model__tie_embeddings=True, model__qk_norm=True),
    dict(model__qkv_bias=True, model__kv_heads=1, model__head_size=8),
    dict(model__qkv_bias=True, model__qk_norm=True, model__embedding_scale=3.0),
    dict(
      model__output_bias=True,
      model__rope_factor=4.0,
      model__rope_original_length=30,
    ),
    dict(model__heads=3, model__head_size=8, model__qk_norm=True),
    dict(data__tokenizer='json', model__vocab=384),
    dict(data__tokenizer='sentencepiece', model__vocab=384),
  ],
)
def test_models_trained_from_scratch(tmp_path, settings):
  kind = settings.get('data__tokenizer')
  if kind == 'json':
    settings['data__tokenizer'] = tokenizer_test.byte_pairs(tmp_path / 'a.json')
  elif kind:
    settings['data__tokenizer'] = tokenizer_test.pieces(tmp_path)
  task, params = tiny_models.untrained_run(tmp_path / 'run', **settings)
  export.export(tmp_path / 'run', tmp_path / 'out')
  assert_same_logits(task, params, tmp_path / 'out')
  assert_same_tokens(task, tmp_path / 'out')


def test_smollm2(tmp_path):
  path = ROOT / 'experiments' / 'configs' / 'smollm2_135m.py'
  spec = importlib.util.spec_from_file_location(path.stem, path)
  example = importlib.util.module_from_spec(spec)
  spec.loader.exec_module(example)
  source = config_lib.resolve(example.get_config()).init_from
  assert source.startswith('hf:HuggingFaceTB/SmolLM2-135M@')
  task, params = tiny_models.untrained_run(tmp_path / 'run', source)
  original = hub.fetch(source, ())
  text = (ROOT / 'LICENSE').read_text()
  (ids,) = tokenizer.load(task.data.tokenizer).encode([text])
  assert_same_logits(task, params, original, np.array([ids[:256]]))

  export.export(tmp_path / 'run', tmp_path / 'out', 'bfloat16')
  assert_same_tokens(task, tmp_path / 'out')
  before, after = tiny_models.read(original), tiny_models.read(tmp_path / 'out')
  assert before.keys() == after.keys()
  assert all(before[x].tobytes() == after[x].tobytes() for x in before)

  torch = pytest.importorskip('torch')
  known = tokenizer.load(task.data.tokenizer)
  prompt = 'The capital of France is'
  wanted = reference_model(tmp_path / 'out').generate(
    torch.tensor(known.encode([prompt])), max_new_tokens=12, do_sample=False
  )
  got = task.generate(
    params, prompt, 12, jax.random.key(0), temperature=0, context=64
  )
  assert got == known.decode(wanted[0].tolist())
