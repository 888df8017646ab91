"""Translates between a Hugging Face `config.json` and the `model` settings.

This module does not import JAX, because configurations are checked without it.
"""

from collections.abc import Mapping
import math

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

# The settings of the `model` section, by name.
type Settings = Mapping[str, bool | int | float]
GEMMA = 'gemma3_text'

# The class in `transformers` of each supported `model_type`.
CLASSES = {
  'llama': 'LlamaForCausalLM',
  'mistral': 'MistralForCausalLM',
  'qwen2': 'Qwen2ForCausalLM',
  'qwen3': 'Qwen3ForCausalLM',
  'smollm3': 'SmolLM3ForCausalLM',
  GEMMA: 'Gemma3ForCausalLM',
}
# The defaults of `transformers` that depend on the family.
_DEFAULTS: dict[str, dict[str, object]] = {
  'llama': {
    'max_position_embeddings': 2048,
    'bos_token_id': 1,
    'eos_token_id': 2,
  },
  'mistral': {
    'num_key_value_heads': 8,
    'max_position_embeddings': 131_072,
    'bos_token_id': 1,
    'eos_token_id': 2,
  },
  'qwen2': {'max_position_embeddings': 32_768},
  'qwen3': {'max_position_embeddings': 32_768},
  GEMMA: {
    'max_position_embeddings': 131_072,
    'bos_token_id': 2,
    'eos_token_id': 1,
    'pad_token_id': 0,
    'vocab_size': 262_208,
    'num_attention_heads': 8,
    'num_key_value_heads': 4,
    'head_dim': 256,
    'tie_word_embeddings': True,
  },
  'smollm3': {
    'num_key_value_heads': 4,
    'tie_word_embeddings': True,
    'rope_theta': 2e6,
    'max_position_embeddings': 32_768,
    'bos_token_id': 128_000,
    'eos_token_id': 128_001,
    'pad_token_id': 128_004,
  },
}
# Options that the transformer lacks, with the values that turn them off.
_UNSUPPORTED: dict[str, tuple[object, ...]] = {
  'hidden_act': ('silu', 'swish'),
  'mlp_bias': (False,),
  'attention_dropout': (0,),
  'partial_rotary_factor': (1,),
  'rope_interleaved': (False,),
  'quantization_config': (None,),
  'quantization': (None,),
  'hidden_activation': ('gelu_pytorch_tanh',),
  'attn_logit_softcapping': (None,),
  'final_logit_softcapping': (None,),
  'use_bidirectional_attention': (False,),
}
# These families have no `attention_bias` option.
_FIXED_BIAS = ('qwen2', 'mistral')
# These keys affect only generation, and an export inherits them from its base.
_CACHE_KEYS = ('use_cache', 'cache_implementation')
_SIZES = {
  'vocab': 'vocab_size',
  'width': 'hidden_size',
  'depth': 'num_hidden_layers',
  'heads': 'num_attention_heads',
  'mlp_size': 'intermediate_size',
}
_LLAMA3_ROPE = {
  'rope_factor': 'factor',
  'rope_low_freq_factor': 'low_freq_factor',
  'rope_high_freq_factor': 'high_freq_factor',
}
_ORIGINAL_LENGTH = 'original_max_position_embeddings'


class _Reader:
  """Reads typed values from a JSON object and collects the problems."""

  def __init__(
    self, values: Mapping[str, object], where: str, problems: list[Problem]
  ):
    self.values = {key: x for key, x in values.items() if x is not None}
    self._where = where
    self._problems = problems

  def refuse(self, key: str, expected: str) -> None:
    got = repr(self.values[key])[:120] if key in self.values else 'nothing'
    self._problems.append(Problem(f'{self._where}{key}', got, expected, ''))

  def count(self, key: str, default: int | None = None, least: int = 1) -> int:
    value = self.values.get(key, default)
    if isinstance(value, float) and value.is_integer():
      value = int(value)
    if type(value) is int and value >= least:
      return value
    self.refuse(key, f'an integer >= {least}')
    return 1

  def number(self, key: str, default: float | None = None) -> float:
    value = self.values.get(key, default)
    is_flag = isinstance(value, bool)
    if isinstance(value, (int, float)) and not is_flag and 0 < value < math.inf:
      return float(value)
    self.refuse(key, 'a number > 0')
    return 1.0

  def flag(self, key: str) -> bool:
    value = self.values.get(key, False)
    if not isinstance(value, bool):
      self.refuse(key, 'true or false')
    return value is True

  def section(self, key: str) -> '_Reader':
    value = self.values.get(key, {})
    if not isinstance(value, dict):
      self.refuse(key, 'a JSON object')
      value = {}
    return _Reader(value, f'{self._where}{key}.', self._problems)

  def refuse_unsupported(self) -> None:
    for key, allowed in _UNSUPPORTED.items():
      if self.values.get(key, allowed[0]) not in allowed:
        self.refuse(key, f'{allowed[0]!r}; other values are not supported')


def to_settings(config: Mapping[str, object], source: str) -> Settings:
  """Returns the `model` settings that a Hugging Face configuration implies.

  Args:
    config: The content of `config.json`.
    source: The name of the model in error messages.

  Raises:
    UserError: Names each unsupported architecture or option.
  """
  problems: list[Problem] = []
  config = with_defaults(config)
  reader = _Reader(config, f'{source}: config.json: ', problems)
  family = reader.values.get('model_type')
  if not isinstance(family, str) or family not in CLASSES:
    reader.refuse('model_type', f'a supported one: {", ".join(CLASSES)}')
    raise UserError(problems)
  if reader.values.get('architectures', []) not in ([], [CLASSES[family]]):
    reader.refuse('architectures', CLASSES[family])
  if 'AutoModelForCausalLM' in reader.section('auto_map').values:
    reader.refuse('auto_map', 'a model without custom code')
  reader.refuse_unsupported()

  sizes = {name: reader.count(key) for name, key in _SIZES.items()}
  if family not in ('llama', 'mistral', GEMMA):
    _refuse_sliding_window(reader, sizes['depth'])
  head = 128 if family == 'qwen3' else max(1, sizes['width'] // sizes['heads'])
  bias = family not in _FIXED_BIAS and reader.flag('attention_bias')
  settings = {
    **sizes,
    'kv_heads': reader.count('num_key_value_heads', sizes['heads']),
    'head_size': reader.count('head_dim', head),
    'norm_eps': reader.number('rms_norm_eps', 1e-6),
    'tie_embeddings': reader.flag('tie_word_embeddings'),
    'embedding_scale': 1.0,
    'qk_norm': family == 'qwen3',
    'qkv_bias': family == 'qwen2' or bias,
    'output_bias': bias,
    'experts': 0,
    'nope_interval': _nope_interval(reader, sizes['depth'])
    if family == 'smollm3'
    else 0,
    **(
      _gemma_settings(reader, sizes)
      if family == GEMMA
      else _rope_settings(reader)
    ),
  }
  if problems:
    raise UserError(problems)
  return settings


def with_defaults(config: Mapping[str, object]) -> Mapping[str, object]:
  """Returns the language model's configuration with the keys that it omits."""
  config = text_config(config)
  return {**_DEFAULTS.get(str(config.get('model_type')), {}), **config}


def text_config(config: Mapping[str, object]) -> Mapping[str, object]:
  """Returns the configuration of the language model in a multimodal Gemma 3."""
  text = config.get('text_config')
  if config.get('model_type') != 'gemma3' or not isinstance(text, dict):
    return config
  return {**config, **text, 'model_type': GEMMA, 'architectures': []}


def _layer_types(interval: int, depth: int) -> list[str]:
  return [
    'sliding_attention' if x else 'full_attention'
    for x in _rope_layers(interval, depth)
  ]


def _gemma_settings(reader: _Reader, sizes: Mapping[str, int]) -> Settings:
  interval = reader.count('sliding_window_pattern', 6)
  if (kinds := reader.values.get('layer_types')) is not None:
    own = kinds if isinstance(kinds, list) else []
    interval = own.index('full_attention') + 1 if 'full_attention' in own else 0
    if len(own) != sizes['depth'] or own != _layer_types(interval, len(own)):
      reader.refuse('layer_types', 'full attention at a regular interval')
  full, local = map(
    reader.section('rope_parameters').section,
    ('full_attention', 'sliding_attention'),
  )
  full.values |= reader.section('rope_scaling').values
  kind = full.values.setdefault('rope_type', full.values.get('type', 'default'))
  if kind not in ('default', 'linear'):
    full.refuse('rope_type', 'default or linear')
  if local.values.get('rope_type', 'default') != 'default':
    local.refuse('rope_type', 'default')
  return {
    'gemma_layers': True,
    'qk_norm': True,
    'embedding_scale': sizes['width'] ** 0.5,
    'query_size': reader.number('query_pre_attn_scalar', 256),
    'window': reader.count('sliding_window', 4096),
    'global_interval': interval,
    'rope_theta': full.number('rope_theta', reader.number('rope_theta', 1e6)),
    'rope_linear_factor': full.number('factor') if kind == 'linear' else 1.0,
    'window_rope_theta': local.number(
      'rope_theta', reader.number('rope_local_base_freq', 1e4)
    ),
  }


def _gemma_config(model: Settings) -> dict[str, object]:
  """Returns the keys in which Gemma 3's configuration differs from Qwen3's."""
  depth, factor = int(model['depth']), model['rope_linear_factor']
  interval = int(model['global_interval']) if model['window'] else 1
  return {
    'architectures': [CLASSES[GEMMA]],
    'model_type': GEMMA,
    'hidden_activation': 'gelu_pytorch_tanh',
    'query_pre_attn_scalar': int(model['query_size'] or model['head_size']),
    'sliding_window': model['window'] or 4096,
    'sliding_window_pattern': interval or depth + 1,
    'layer_types': _layer_types(interval, depth),
    'rope_local_base_freq': model['window_rope_theta'] or model['rope_theta'],
    'rope_scaling': {'rope_type': 'linear', 'factor': factor}
    if factor != 1
    else None,
  }


def _check_family(model: Settings) -> None:
  """Raises UserError for a mix of Gemma's options and the other families'."""
  needed: Settings = {'window': 0, 'rope_linear_factor': 1, 'query_size': 0}
  if model.get('gemma_layers'):
    needed = {
      'qk_norm': True,
      'rope_factor': 1,
      'embedding_scale': model['width'] ** 0.5,
      'query_size': int(model['query_size']),
    }
    if model['window'] and not model['window_rope_theta']:
      needed = {**needed, 'rope_linear_factor': 1}
  expected = 'to export a model with these layers'
  if problems := [
    Problem(f'model.{k}', str(model[k]), f'{x} {expected}', '')
    for k, x in needed.items()
    if model.get(k, x) != x
  ]:
    raise UserError(problems)


def _refuse_sliding_window(reader: _Reader, depth: int) -> None:
  """Qwen configurations name a window even when no layer uses it."""
  expected = 'full attention in every layer; sliding windows are not supported'
  kinds = reader.values.get('layer_types')
  if kinds is not None:
    if not isinstance(kinds, list) or any(x != 'full_attention' for x in kinds):
      reader.refuse('layer_types', expected)
  elif reader.flag('use_sliding_window'):
    is_smol = reader.values['model_type'] == 'smollm3'
    if is_smol or reader.count('max_window_layers', 28, least=0) < depth:
      reader.refuse('use_sliding_window', expected)


def sliding_window(config: Mapping[str, object]) -> int:
  """Returns the positions that a Mistral model attends to; 0 means all.

  Up to that length, it is a Llama model.
  """
  is_mistral = config.get('model_type') == 'mistral'
  window = config.get('sliding_window', 4096)
  return window if is_mistral and isinstance(window, int) else 0


def _rope_layers(interval: int, depth: int) -> list[int]:
  return [int(not interval or (k + 1) % interval != 0) for k in range(depth)]


def _nope_interval(reader: _Reader, depth: int) -> int:
  """Despite its name, `no_rope_layers` has a 1 for each layer with RoPE."""
  listed = reader.values.get('no_rope_layers')
  if listed is None:
    return reader.count('no_rope_layer_interval', 4)
  own = listed[:depth] if isinstance(listed, list) else []
  interval = own.index(0) + 1 if 0 in own else 0
  if own != _rope_layers(interval, depth):
    reader.refuse('no_rope_layers', 'layers without RoPE at a regular interval')
  return interval


def _rope_settings(reader: _Reader) -> Settings:
  """Reads the spellings of both `transformers` 4 and 5."""
  old = bool(reader.values.get('rope_scaling'))
  rope = reader.section('rope_scaling' if old else 'rope_parameters')
  rope.refuse_unsupported()
  theta = rope.number('rope_theta', reader.number('rope_theta', 10_000.0))
  settings: dict[str, float] = {'rope_theta': theta, 'rope_factor': 1.0}
  key = 'rope_type' if 'rope_type' in rope.values else 'type'
  kind = rope.values.get(key, 'default')
  if kind == 'llama3':
    scaling = {name: rope.number(x) for name, x in _LLAMA3_ROPE.items()}
    scaling['rope_original_length'] = rope.count(_ORIGINAL_LENGTH)
    if scaling['rope_factor'] != 1:
      settings |= scaling
  elif kind != 'default':
    rope.refuse(key, 'a supported RoPE type: default, llama3')
  for name, value in rope.values.items():
    if isinstance(value, dict):
      rope.refuse(name, 'the same RoPE parameters for every layer')
  return settings


def explicit(model: Settings) -> Settings:
  """Returns the settings with the values that their zeros stand for."""
  automatic = model['width'] ** 0.5 if model['tie_embeddings'] else 1.0
  return {
    **model,
    'kv_heads': model['kv_heads'] or model['heads'],
    'head_size': model['head_size'] or model['width'] // model['heads'],
    'mlp_size': model['mlp_size'] or int(model['width'] * model['mlp_ratio']),
    'embedding_scale': model['embedding_scale'] or automatic,
  }


def exportable(model: Settings, *, from_qwen2: bool) -> Settings:
  """Returns an equivalent model that one of the supported families can express.

  Only Gemma scales embeddings, so another's scale moves into an untied input
  matrix. Biases that a family requires and the model lacks are zeros.

  Args:
    model: The settings of the trained model.
    from_qwen2: Whether it descends from a Qwen2 checkpoint. No other model
      becomes Qwen2, because `AutoTokenizer` would impose Qwen2's tokenization.

  Raises:
    UserError: The model has experts.
  """
  if model['experts']:
    expected = 'a dense model; Llama and its relatives have no experts'
    fix = 'diloco_jax.load reads the parameters of any run'
    raise UserError(
      [Problem('model.experts', str(model['experts']), expected, fix)]
    )
  target = dict(explicit(model))
  _check_family(target)
  if target['embedding_scale'] != 1 and not model.get('gemma_layers'):
    target |= {'embedding_scale': 1.0, 'tie_embeddings': False}
  if model['output_bias'] or (model['qkv_bias'] and not from_qwen2):
    target |= {'qkv_bias': True, 'output_bias': True}
  return target


def to_config(
  model: Settings, base: Mapping[str, object] | None = None
) -> dict[str, object]:
  """Returns the `config.json` of a model that `exportable` has returned.

  A Mistral or SmolLM3 model stays one if `base` is its original configuration.

  Raises:
    UserError: `transformers` would refuse the configuration.
  """
  family = 'llama'
  if model['qk_norm']:
    family = 'qwen3'
  elif model['qkv_bias'] and not model['output_bias']:
    family = 'qwen2'
  own: dict[str, object] = {}
  base = text_config(base or {})
  origin, interval = base.get('model_type'), int(model.get('nope_interval', 0))
  if interval and family != 'llama':
    expected = '0 with model.qk_norm or Qwen2 biases, which SmolLM3 lacks'
    raise UserError(
      [Problem('model.nope_interval', str(interval), expected, '')]
    )
  if family == 'llama' and (interval or origin == 'smollm3'):
    family = 'smollm3'
    own['no_rope_layers'] = _rope_layers(interval, int(model['depth']))
    own['no_rope_layer_interval'] = interval or model['depth'] + 1
  elif family == 'llama' and origin == 'mistral':
    family = 'mistral'
    own['sliding_window'] = sliding_window(base) or None
  if family == 'llama' and model['width'] % model['heads']:
    expected = f'a divisor of model.width = {model["width"]}, as Llama requires'
    raise UserError([Problem('model.heads', str(model['heads']), expected, '')])
  bias = {'attention_bias': model['output_bias']}
  scaling = None
  if model['rope_factor'] != 1:
    scaling = {
      'rope_type': 'llama3',
      _ORIGINAL_LENGTH: model['rope_original_length'],
      **{key: model[name] for name, key in _LLAMA3_ROPE.items()},
    }
  return {
    'architectures': [CLASSES[family]],
    'model_type': family,
    **{key: model[name] for name, key in _SIZES.items()},
    'num_key_value_heads': model['kv_heads'],
    'head_dim': model['head_size'],
    'rms_norm_eps': model['norm_eps'],
    'tie_word_embeddings': model['tie_embeddings'],
    **({} if family in _FIXED_BIAS else bias),
    **{key: base[key] for key in _CACHE_KEYS if key in base},
    # Both versions 4 and 5 of `transformers` read this spelling.
    'rope_theta': model['rope_theta'],
    'rope_scaling': scaling,
    **(
      _gemma_config(model)
      if model.get('gemma_layers')
      else {'hidden_act': 'silu', **own}
    ),
  }
