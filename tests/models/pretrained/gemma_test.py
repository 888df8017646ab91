"""Gemma 3 computes what `transformers` does, beyond its sliding window."""

import jax
import numpy as np
import pytest

from diloco_jax.cli.subcommands import export
from diloco_jax.models import attention
from diloco_jax.models import transformer
from tests.models.pretrained import tiny_models

pytestmark = pytest.mark.integration

TOKENS = tiny_models.TOKENS


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.filterwarnings('default')
@pytest.mark.parametrize('is_multimodal', [False, True])
def test_logits_before_and_after_an_export(tmp_path, is_multimodal):
  torch, transformers = map(pytest.importorskip, ('torch', 'transformers'))
  config = transformers.Gemma3TextConfig(
    **tiny_models.COMMON | {'num_hidden_layers': 4},
    head_dim=8,
    query_pre_attn_scalar=12,
    sliding_window=5,
    sliding_window_pattern=3,
    rope_theta=200.0,
    rope_local_base_freq=20.0,
    rope_scaling={'rope_type': 'linear', 'factor': 8.0}
    if is_multimodal
    else None,
  )
  if is_multimodal:
    vision = dict(
      hidden_size=8,
      intermediate_size=8,
      num_hidden_layers=1,
      num_attention_heads=1,
      image_size=32,
    )
    config = transformers.Gemma3Config(
      text_config=config, vision_config=vision, mm_tokens_per_image=4
    )
  torch.manual_seed(0)
  model = (
    transformers.AutoModelForCausalLM.from_config(config)
    .eval()
    .requires_grad_(False)
  )
  for x in model.parameters():
    x.normal_(0, 0.3)
  model.save_pretrained(tmp_path / 'base')
  tiny_models.write_tokenizer(tmp_path / 'base')
  wanted = model(torch.tensor(TOKENS)).logits.numpy()

  found = []
  for scan in False, True:
    _, task, params = tiny_models.imported(tmp_path / 'base', model__scan=scan)
    found.append(jax.jit(task.logits)(params, TOKENS))
  decode = jax.jit(lambda *x: task.module(jax.device_put(params)).decode(*x))
  cache, parts = transformer.empty_cache(task.model, *TOKENS.shape), []
  for start in range(0, 24, 4):
    logits, cache = decode(TOKENS[:, start : start + 4], cache, start)
    parts.append(logits)
  tiny_models.untrained_run(tmp_path / 'run', tmp_path / 'base')
  export.export(tmp_path / 'run', tmp_path / 'out')
  again = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / 'out')
  found += [
    np.concatenate(parts, 1),
    again(torch.tensor(TOKENS)).logits.detach().numpy(),
  ]
  assert (
    tiny_models.imported(tmp_path / 'out', model__scan=True)[1].model
    == task.model
  )
  error = max(np.abs(x - wanted).max() for x in found)
  print(f'largest logit error: {error:.1e}')
  assert error < 1e-3


@pytest.mark.parametrize(
  ('kernel', 'train'), [('xla', True), ('xla', False), ('splash', True)]
)
def test_each_kernel_has_the_window(kernel, train):
  q, k, v = np.random.default_rng(0).normal(size=(3, 1, 384, 1, 64)).astype('f')
  documents = np.arange(384, dtype=np.int32)[None] // 200
  visible = np.triu(np.tril(documents == documents.T), -9)[None, None]
  got = attention.attend(
    q,
    k,
    v,
    attention.Context(kernel, documents, 128, train),
    causal=True,
    window=10,
  )
  np.testing.assert_allclose(got, attention.plain(q, k, v, visible), atol=1e-4)
