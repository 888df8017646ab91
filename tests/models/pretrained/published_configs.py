"""The `config.json` values of published models, as a base and differences.

A key that a published file omits is omitted here too. Version stamps, training
settings and the sizes of Gemma's vision encoder are left out.

These entries have not been compared in full with a public copy of their file:
Llama 2, Llama 3.1 405B, SmolLM2 360M, Mistral other than v0.3, Qwen2 72B,
Qwen2.5 other than 3B and 7B, Qwen3 8B and 14B, and Gemma 3 270M, 4B-pt and 12B.
"""

_SIZES = (
  'hidden_size', 'intermediate_size', 'num_hidden_layers',
  'num_attention_heads', 'num_key_value_heads',
)  # fmt: skip


def _model(base, *sizes, **changes):
  return base | dict(zip(_SIZES, sizes, strict=False)) | changes


def _qwen(base, *sizes, **changes):
  return _model(base | {'max_window_layers': sizes[2]}, *sizes, **changes)


# fmt: off
def _multimodal(*sizes, **changes):
  text = dict(
    model_type='gemma3_text', sliding_window=1024,
    rope_scaling=dict(rope_type='linear', factor=8.0),
  )
  return dict(
    model_type='gemma3', architectures=['Gemma3ForConditionalGeneration'],
    boi_token_index=255_999, eoi_token_index=256_000, image_token_index=262_144,
    mm_tokens_per_image=256, torch_dtype='bfloat16',
    text_config=_model(text, *sizes, **changes),
    vision_config=dict(model_type='siglip_vision_model'),
  )


_COMMON = dict(
  hidden_act='silu', rms_norm_eps=1e-5, tie_word_embeddings=False,
  torch_dtype='bfloat16', use_cache=True, bos_token_id=1, eos_token_id=2,
)
_LLAMA = dict(
  _COMMON, model_type='llama', architectures=['LlamaForCausalLM'],
  rope_scaling=None,
)
_LLAMA2 = dict(
  _LLAMA, vocab_size=32_000, max_position_embeddings=4096,
  torch_dtype='float16',
)
_ROPE = dict(
  rope_type='llama3', factor=8.0, low_freq_factor=1.0, high_freq_factor=4.0,
  original_max_position_embeddings=8192,
)
_LLAMA31 = dict(
  _LLAMA, vocab_size=128_256, max_position_embeddings=131_072, rope_theta=5e5,
  rope_scaling=_ROPE, attention_bias=False, mlp_bias=False,
  bos_token_id=128_000, eos_token_id=[128_001, 128_008, 128_009],
)
_LLAMA32 = dict(
  _LLAMA31, rope_scaling=dict(_ROPE, factor=32.0), tie_word_embeddings=True,
)
_SMOLLM2 = dict(
  _LLAMA, vocab_size=49_152, max_position_embeddings=8192,
  attention_bias=False, tie_word_embeddings=True,
)
_SMOLLM2_SMALL = dict(
  _SMOLLM2, rope_theta=100_000, is_llama_config=True, rope_interleaved=False,
)
_MISTRAL = dict(
  _COMMON, model_type='mistral', architectures=['MistralForCausalLM'],
  vocab_size=32_768, max_position_embeddings=32_768, rope_theta=1e6,
  sliding_window=None,
)
_QWEN2 = dict(
  _COMMON, model_type='qwen2', architectures=['Qwen2ForCausalLM'],
  vocab_size=152_064, max_position_embeddings=32_768, rope_theta=1e6,
  rms_norm_eps=1e-6, sliding_window=131_072, use_sliding_window=False,
  bos_token_id=151_643, eos_token_id=151_645,
)
_QWEN2_SMALL = dict(
  _QWEN2, vocab_size=151_936, sliding_window=32_768, tie_word_embeddings=True,
)
_QWEN3 = dict(
  _QWEN2, model_type='qwen3', architectures=['Qwen3ForCausalLM'],
  vocab_size=151_936, max_position_embeddings=40_960, head_dim=128,
  attention_bias=False, rope_scaling=None, sliding_window=None,
)
_QWEN3_SMALL = dict(_QWEN3, tie_word_embeddings=True)
_SMOLLM3 = dict(
  _COMMON, model_type='smollm3', architectures=['SmolLM3ForCausalLM'],
  vocab_size=128_256, max_position_embeddings=65_536, rope_theta=5e6,
  rope_scaling=None, rms_norm_eps=1e-6,
  attention_bias=False, mlp_bias=False, layer_types=['full_attention'] * 36,
  no_rope_layers=[1, 1, 1, 0] * 9, no_rope_layer_interval=4, use_cache=False,
  max_window_layers=28, sliding_window=None, use_sliding_window=False,
  bos_token_id=128_000, eos_token_id=128_012, pad_token_id=128_004,
)
del _SMOLLM3['tie_word_embeddings']
_GEMMA = dict(
  model_type='gemma3_text', architectures=['Gemma3ForCausalLM'],
  vocab_size=262_144, max_position_embeddings=32_768, head_dim=256,
  hidden_activation='gelu_pytorch_tanh', query_pre_attn_scalar=256,
  attention_bias=False, attn_logit_softcapping=None, rms_norm_eps=1e-6,
  final_logit_softcapping=None, rope_theta=1e6, rope_local_base_freq=1e4,
  rope_scaling=None, sliding_window=512, torch_dtype='bfloat16', use_cache=True,
  bos_token_id=2, eos_token_id=1, pad_token_id=0,
)
_GEMMA_CHAT = dict(eos_token_id=[1, 106])

CONFIGS = {
  'Llama-2-7b': _model(_LLAMA2, 4096, 11_008, 32, 32, 32),
  'Llama-2-13b': _model(_LLAMA2, 5120, 13_824, 40, 40, 40),
  'Llama-2-70b': _model(_LLAMA2, 8192, 28_672, 80, 64, 8),
  'Llama-3.1-8B-Instruct': _model(_LLAMA31, 4096, 14_336, 32, 32, 8),
  'Llama-3.1-70B-Instruct': _model(_LLAMA31, 8192, 28_672, 80, 64, 8),
  'Llama-3.1-405B-Instruct': _model(_LLAMA31, 16_384, 53_248, 126, 128, 8),
  'Llama-3.2-1B-Instruct': _model(_LLAMA32, 2048, 8192, 16, 32, 8, head_dim=64),
  'Llama-3.2-3B-Instruct': _model(
    _LLAMA32, 3072, 8192, 28, 24, 8, head_dim=128),
  'SmolLM2-135M': _model(
    _SMOLLM2_SMALL, 576, 1536, 30, 9, 3, bos_token_id=0, eos_token_id=0),
  'SmolLM2-360M-Instruct': _model(
    _SMOLLM2_SMALL, 960, 2560, 32, 15, 5, pad_token_id=2, mlp_bias=False),
  'SmolLM2-1.7B-Instruct': _model(
    _SMOLLM2, 2048, 8192, 24, 32, 32, pad_token_id=2, mlp_bias=False,
    rope_theta=130_000),
  'Mistral-7B-v0.1': _model(
    _MISTRAL, 4096, 14_336, 32, 32, 8, vocab_size=32_000, rope_theta=1e4,
    sliding_window=4096),
  'Mistral-7B-v0.3': _model(_MISTRAL, 4096, 14_336, 32, 32, 8),
  'Mistral-Nemo-2407': _model(
    _MISTRAL, 5120, 14_336, 40, 32, 8, head_dim=128, vocab_size=131_072,
    max_position_embeddings=131_072),
  'Mistral-Small-24B-2501': _model(
    _MISTRAL, 5120, 32_768, 40, 32, 8, head_dim=128, vocab_size=131_072,
    rope_theta=1e8),
  'Qwen2-0.5B-Instruct': _qwen(_QWEN2_SMALL, 896, 4864, 24, 14, 2),
  'Qwen2-1.5B-Instruct': _qwen(_QWEN2_SMALL, 1536, 8960, 28, 12, 2),
  'Qwen2-7B-Instruct': _qwen(_QWEN2, 3584, 18_944, 28, 28, 4),
  'Qwen2-72B-Instruct': _qwen(_QWEN2, 8192, 29_568, 80, 64, 8),
  'Qwen2.5-0.5B-Instruct': _qwen(
    _QWEN2_SMALL, 896, 4864, 24, 14, 2, max_window_layers=21),
  'Qwen2.5-1.5B-Instruct': _qwen(
    _QWEN2_SMALL, 1536, 8960, 28, 12, 2, max_window_layers=21),
  'Qwen2.5-3B-Instruct': _qwen(
    _QWEN2_SMALL, 2048, 11_008, 36, 16, 2, max_window_layers=70),
  'Qwen2.5-7B-Instruct': _qwen(_QWEN2, 3584, 18_944, 28, 28, 4),
  'Qwen2.5-14B-Instruct': _qwen(
    _QWEN2, 5120, 13_824, 48, 40, 8, max_window_layers=70),
  'Qwen2.5-32B-Instruct': _qwen(
    _QWEN2, 5120, 27_648, 64, 40, 8, max_window_layers=70),
  'Qwen2.5-72B-Instruct': _qwen(
    _QWEN2, 8192, 29_568, 80, 64, 8, max_window_layers=70),
  'Qwen3-0.6B': _qwen(_QWEN3_SMALL, 1024, 3072, 28, 16, 8),
  'Qwen3-1.7B': _qwen(_QWEN3_SMALL, 2048, 6144, 28, 16, 8),
  'Qwen3-4B': _qwen(_QWEN3_SMALL, 2560, 9728, 36, 32, 8),
  'Qwen3-8B': _qwen(_QWEN3, 4096, 12_288, 36, 32, 8),
  'Qwen3-14B': _qwen(_QWEN3, 5120, 17_408, 40, 40, 8),
  'Qwen3-32B': _qwen(_QWEN3, 5120, 25_600, 64, 64, 8),
  'SmolLM3-3B': _model(_SMOLLM3, 2048, 11_008, 36, 16, 4),
  'gemma-3-270m': _model(
    _GEMMA, 640, 2048, 18, 4, 1, _sliding_window_pattern=6,
    layer_types=(['sliding_attention'] * 5 + ['full_attention']) * 3,
    use_bidirectional_attention=False),
  'gemma-3-1b-it': _model(
    _GEMMA | _GEMMA_CHAT, 1152, 6912, 26, 4, 1, sliding_window_pattern=6,
    cache_implementation='hybrid'),
  'gemma-3-4b-pt': _multimodal(2560, 10_240, 34),
  'gemma-3-4b-it': _multimodal(2560, 10_240, 34) | _GEMMA_CHAT,
  'gemma-3-12b-it': _multimodal(3840, 15_360, 48, 16, 8) | _GEMMA_CHAT,
  'gemma-3-27b-it': _multimodal(
    5376, 21_504, 62, 32, 16, head_dim=128, query_pre_attn_scalar=168,
  ) | _GEMMA_CHAT,
}
# fmt: on


def special_ids(name):
  """Returns the id that the tokenizer prepends, if any, and its end token's."""
  if name.startswith('gemma'):
    return 2, 1
  begin, end = (CONFIGS[name][f'{x}_token_id'] for x in ('bos', 'eos'))
  return (
    begin if name.startswith(('Llama', 'Mistral')) else None,
    end[-1] if isinstance(end, list) else end,
  )
