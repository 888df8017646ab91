"""Reading Hugging Face checkpoints, and the settings that follow from them."""

import dataclasses
import importlib
import json
import shutil
import sys
from unittest import mock

import huggingface_hub
import jax
import numpy as np
import pytest

from diloco_jax import config as config_lib
from diloco_jax.cli.subcommands import export
from diloco_jax.data.text import tokenizer
from diloco_jax.errors import UserError
from diloco_jax.models.pretrained import architecture
from diloco_jax.models.pretrained import weights
from diloco_jax.runs import assembly
from diloco_jax.tasks.language_model import LanguageModelTask
from tests.data import cached
from tests.models.pretrained import tiny_models

EMBED, HEAD = 'model.embed_tokens.weight', 'lm_head.weight'
UP = 'model.layers.1.mlp.up_proj.weight'
# The first logits at the last position of TOKENS[0], from `transformers` 5.27.
LOGITS = {
  'llama3': [1.7446, -1.929, -3.7664],
  'llama_bias': [-2.1358, 0.4623, 0.4187],
  'mistral': [-2.6459, -0.3681, 1.3513],
  'smollm3': [0.2499, -0.738, -0.2483],
  'qwen2': [-0.1, 0.7235, -1.3135],
  'qwen3': [0.1146, 1.9542, 0.2778],
}


@pytest.fixture(autouse=True)
def private_cache(tmp_path, monkeypatch):
  monkeypatch.setenv('XDG_CACHE_HOME', str(tmp_path / 'cache'))
  tokenizer.load.cache_clear()
  # Otherwise each test would import it in a subprocess.
  importlib.import_module('transformers')


@pytest.fixture
def source(tmp_path):
  return tiny_models.write(tmp_path / 'source')


def resolved(init_from, flags=(), **settings):
  config = tiny_models.config(init_from, **settings)
  return config_lib.resolve(config, flags=flags)


@pytest.mark.integration
@pytest.mark.parametrize('name', tiny_models.CONFIGS)
def test_import_then_export(tmp_path, monkeypatch, name):
  source = tiny_models.write(tmp_path / 'source', name, shards=3)
  task, params = tiny_models.untrained_run(tmp_path / 'run', source)
  logits = jax.jit(task.logits)(params, tiny_models.TOKENS)
  np.testing.assert_allclose(logits[0, -1, :3], LOGITS[name], atol=1e-3)

  monkeypatch.setattr(weights, 'SHARD_BYTES', 20_000)
  out = tmp_path / 'out'
  export.export(tmp_path / 'run', out, np.dtype(tiny_models.DTYPES[name]).name)
  before, after = tiny_models.read(source), tiny_models.read(out)
  assert before.keys() == after.keys()
  for key in before:
    np.testing.assert_array_equal(after[key], before[key], strict=True)
  assert (out / weights.INDEX_FILE).exists()
  assert tiny_models.imported(out)[1].model == task.model
  assert tokenizer.digest(str(out)) == tokenizer.digest(str(source))


@pytest.mark.parametrize(
  ('changes', 'named'),
  [
    (dict(model_type='gemma'), 'model_type.*gemma'),
    (dict(architectures=['Qwen2ForSequenceClassification']), 'Classification'),
    (dict(auto_map={'AutoModelForCausalLM': 'x.Y'}), 'auto_map'),
    (dict(use_sliding_window=True), 'use_sliding_window'),
    (dict(layer_types=['full_attention', 'sliding_attention']), 'layer_types'),
    (dict(rope_scaling={'type': 'yarn', 'factor': 4}), 'yarn'),
    (dict(rope_parameters={'rope_type': 'linear'}), 'linear'),
    (dict(rope_scaling={'rope_type': 'llama3'}), 'rope_scaling.factor'),
    (dict(rope_parameters={'partial_rotary_factor': 0.5}), 'partial_rotary'),
    (dict(mlp_bias=True), 'mlp_bias'),
    (dict(hidden_act='gelu'), 'gelu'),
    (dict(quantization_config={'quant_method': 'awq'}), 'quantization.*awq'),
    (dict(hidden_size=None), 'hidden_size: got nothing'),
    (dict(tie_word_embeddings='false'), 'tie_word_embeddings'),
    (dict(rms_norm_eps='1e-5'), 'rms_norm_eps'),
  ],
)
def test_unsupported_options_are_named(changes, named):
  with pytest.raises(UserError, match=named):
    architecture.to_settings(tiny_models.CONFIGS['qwen2'] | changes, 'model')


def test_both_spellings_of_rope_agree():
  old = tiny_models.CONFIGS['llama3']
  new = {key: x for key, x in old.items() if not key.startswith('rope')}
  new['rope_parameters'] = dict(tiny_models.LLAMA3_ROPE, rope_theta=50)
  assert architecture.to_settings(new, '') == architecture.to_settings(old, '')


@pytest.mark.parametrize(
  ('change', 'named'),
  [
    (lambda x: x.pop(UP), f'missing tensors: {UP}'),
    (lambda x: x.update(extra=x[UP]), 'unexpected tensors: extra'),
    (lambda x: x.update({UP: x[UP][:9]}), rf'{UP} \[9, 24\] instead of \[34'),
    (lambda x: x.update({UP: x[UP].astype(np.int8)}), f'{UP} .I8'),
    (lambda x: x.update({HEAD: x[EMBED] * 2}), 'tie_word_embeddings'),
  ],
)
def test_tensors_that_do_not_fit_are_named(tmp_path, change, named):
  tensors = tiny_models.tensors('llama3')
  change(tensors)
  with pytest.raises(UserError, match=named):
    tiny_models.imported(tiny_models.write(tmp_path, weights=tensors))


@pytest.mark.parametrize('names', [(HEAD,), (EMBED, HEAD)])
def test_a_tied_matrix_may_have_either_name(tmp_path, names):
  tensors = tiny_models.tensors('llama3')
  embed = tensors.pop(EMBED)
  tensors |= dict.fromkeys(names, embed)
  tensors['model.layers.0.self_attn.rotary_emb.inv_freq'] = np.ones(4)
  *_, params = tiny_models.imported(
    tiny_models.write(tmp_path, weights=tensors)
  )
  np.testing.assert_array_equal(params['embed'], embed.astype(np.float32))


def test_missing_and_damaged_files_are_named(tmp_path, source):
  file = source / 'model.safetensors'
  file.write_bytes(file.read_bytes()[:-10])
  with pytest.raises(UserError, match=r'model\.safetensors.*complete'):
    tiny_models.imported(source)
  file.rename(source / 'pytorch_model.bin')
  with pytest.raises(UserError, match=r'pytorch_model\.bin'):
    tiny_models.imported(source)
  sharded = tiny_models.write(tmp_path / 'sharded', shards=2)
  (sharded / 'part1.safetensors').unlink()
  with pytest.raises(UserError, match=r'part1\.safetensors'):
    tiny_models.imported(sharded)
  (source / 'config.json').write_text('{"model_type": ')
  with pytest.raises(UserError, match=r'config\.json.*JSON'):
    resolved(source)
  with pytest.raises(UserError, match=r'no such folder.*hf:some/name'):
    resolved('some/name')


def test_conflicting_settings_are_refused(source):
  for setting in (
    dict(model__width=32),
    dict(model__mlp_ratio=4.0),
    dict(model__experts=2),
  ):
    (name,) = setting
    with pytest.raises(UserError, match=name.replace('__', '.')):
      resolved(source, **setting)
  assert resolved(source, model__rope_theta=1e4).model.rope_theta == 1e4
  # A flag counts even where it repeats the default.
  with pytest.raises(UserError, match=r'model.width: got 64; expected 24'):
    resolved(source, flags=['model.width'])
  with pytest.raises(UserError, match='task language_model'):
    resolved(source, task='image_classification')
  agreeing = resolved(
    source, model__width=24, model__mlp_ratio=1.42, model__remat=True
  )
  assert agreeing.model == dataclasses.replace(
    resolved(source).model, remat=True
  )


def test_a_task_that_computes_another_function_is_refused(source):
  run = resolved(source)
  model = dataclasses.replace(run.model, rope_theta=7.0)
  with pytest.raises(UserError, match='rope_theta'):
    assembly.initial_params(run, LanguageModelTask(model, run.data, 0))


def test_documents_lie_between_the_special_tokens(tmp_path, source):
  (tmp_path / 'text.txt').write_text('the sea carries the boat ' * 20)
  text = cached.load(
    str(tmp_path / 'text.txt'), resolved(source).data.tokenizer
  )
  assert (text.train[0], text.test[-1]) == (tiny_models.BEGIN, tiny_models.END)
  # The file on its own adds no begin token, and has a cache entry of its own.
  text = cached.load(str(tmp_path / 'text.txt'), str(source / 'tokenizer.json'))
  assert (tiny_models.BEGIN not in text.train) and text.test[-1] == 0


def test_a_large_vocabulary_needs_a_tokenizer(tmp_path, source):
  bare = tiny_models.write(tmp_path / 'bare', vocab_size=32_000)
  (bare / 'tokenizer.json').unlink()
  with pytest.raises(UserError, match=r'set data.tokenizer'):
    resolved(bare)
  assert resolved(bare, data__tokenizer=str(source)).data.tokenizer == str(
    source
  )


def test_a_hub_model_is_pinned(tmp_path, source):
  commit = 'a1' * 20
  snapshot = shutil.copytree(source, tmp_path / commit)
  with (
    mock.patch.object(huggingface_hub, 'try_to_load_from_cache'),
    mock.patch.object(
      huggingface_hub, 'snapshot_download', return_value=str(snapshot)
    ) as download,
  ):
    tiny_models.untrained_run(tmp_path / 'run', 'hf:org/name')
    revisions = [call.kwargs['revision'] for call in download.call_args_list]
    assert revisions[0] == 'main' and set(revisions[1:]) == {commit}
    pinned = f'hf:org/name@{commit}'
    assert (
      resolved(
        '', data__tokenizer='hf:org/name', model__vocab=320
      ).data.tokenizer
      == pinned
    )

    # A resume keeps the commit although the branch has moved on.
    moved_on = shutil.copytree(source, tmp_path / ('b2' * 20))
    download.return_value = str(moved_on)
    config = tiny_models.config('hf:org/name')
    run = config_lib.resolve(config, workdir=tmp_path / 'run')
    assert (run.init_from, run.data.tokenizer) == (pinned, pinned)

    download.side_effect = ConnectionError('no route')
    with pytest.raises(UserError, match=r'hf:org/other.*no route'):
      resolved('hf:org/other')
    export.export(tmp_path / 'run', tmp_path / 'out')
  config = json.loads((tmp_path / 'out' / 'config.json').read_text())
  assert config['max_position_embeddings'] == 64


@pytest.mark.parametrize('library', ['huggingface_hub', 'safetensors'])
def test_a_missing_library_names_the_extra(monkeypatch, source, library):
  monkeypatch.setitem(sys.modules, library, None)
  with pytest.raises(UserError, match=r'diloco_jax\[hf\]'):
    tiny_models.imported(source if library == 'safetensors' else 'hf:org/name')
