"""Settings of the built-in models."""

import dataclasses

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.options import COUNT
from diloco_jax.options import ISLAND
from diloco_jax.options import OFF_OR_COUNT
from diloco_jax.options import POSITIVE
from diloco_jax.options import Range
from diloco_jax.options import setting

# Layers with weights -> basic blocks of each stage.
BLOCKS = {10: (1, 1, 1, 1), 18: (2, 2, 2, 2), 34: (3, 4, 6, 3)}

KERNELS = ('auto', 'splash', 'cudnn', 'xla')
AUTO, SPLASH, CUDNN, XLA = KERNELS


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ModelOptions:
  """The transformer; the default has about 0.12M parameters."""

  vocab: int = setting(256, 'Vocabulary size in tokens.', Range(256))
  width: int = setting(64, 'Features of the residual stream.', COUNT)
  depth: int = setting(2, 'Number of layers.', COUNT)
  heads: int = setting(4, 'Number of attention heads.', COUNT)
  mlp_ratio: float = setting(
    2.75, 'Features of the gated MLP as a multiple of width.', POSITIVE
  )
  tie_embeddings: bool = setting(
    False, 'Share the input and output embeddings.'
  )
  qk_norm: bool = setting(
    False, 'Normalize queries and keys, with a learned gain.'
  )
  rope_theta: float = setting(100.0, 'Base of the RoPE wavelengths.', POSITIVE)
  experts: int = setting(0, 'Experts per layer; 0 means a dense MLP.')
  experts_used: int = setting(
    2, 'Experts per token.', COUNT, needs='model.experts'
  )
  capacity: float = setting(
    1.25,
    'Tokens that an expert accepts, as a multiple of its even share.',
    POSITIVE,
    needs='model.experts',
  )
  balance: float = setting(
    0.01, "Weight of each layer's load-balancing loss.", needs='model.experts'
  )
  remat: bool = setting(
    False, 'Recompute layers in the backward pass.', scope=ISLAND
  )
  scan: bool = setting(
    False, 'Compile one layer and scan over the depth.', scope=ISLAND
  )
  kv_heads: int = setting(
    0, 'Key-value heads, a divisor of heads; 0 means heads.'
  )
  head_size: int = setting(0, 'Features per head, even; 0 means width / heads.')
  mlp_size: int = setting(
    0, 'Features of the gated MLP; 0 means width * mlp_ratio.'
  )
  norm_eps: float = setting(1e-6, 'Epsilon of RMSNorm.', POSITIVE)
  embedding_scale: float = setting(
    0.0,
    'Scale of the input embeddings; 0 means sqrt(width) if tied, else 1.',
  )
  qkv_bias: bool = setting(False, 'Add biases to queries, keys and values.')
  output_bias: bool = setting(False, 'Add a bias to the attention output.')
  rope_factor: float = setting(
    1.0, 'Llama 3 RoPE scaling factor; 1 disables it.', POSITIVE
  )
  rope_low_freq_factor: float = setting(
    1.0,
    'Frequencies with fewer turns in rope_original_length are fully scaled.',
  )
  rope_high_freq_factor: float = setting(
    4.0,
    'Frequencies with more turns in rope_original_length are not scaled.',
  )
  rope_original_length: int = setting(
    8192,
    'Context length in tokens before RoPE scaling.',
    POSITIVE,
  )
  nope_interval: int = setting(
    0,
    'Every layer whose number, counted from 1, this divides has no RoPE, as in '
    'SmolLM3; 0 means none.',
  )
  gemma_layers: bool = setting(
    False,
    'Use GELU, norms after attention and the MLP, and gains of 1 + scale.',
  )
  window: int = setting(
    0,
    'Positions that a sliding-window layer attends to; 0 means all.',
  )
  global_interval: int = setting(
    0,
    'Every layer whose number this divides has no window.',
    needs='model.window',
  )
  window_rope_theta: float = setting(
    0.0,
    'The unscaled RoPE base of layers with a window; 0 treats all alike.',
    needs='model.window',
  )
  rope_linear_factor: float = setting(
    1.0, 'Divides the positions in RoPE.', POSITIVE
  )
  query_size: float = setting(
    0.0,
    'Attention scores are divided by its root; 0 means the head size.',
  )
  init_std: float = setting(
    0.0,
    'Standard deviation of all initial matrices and embeddings; 0 scales each by '
    'its shape and the depth.',
  )
  # These four change only the rounding, so stored runs get the defaults.
  attention: str = setting(
    AUTO,
    'The attention kernel; auto takes a fused one where it can run.',
    KERNELS,
    scope=ISLAND,
  )
  splash_block: int = setting(
    512,
    'Largest tile of splash attention in positions.',
    (128, 256, 512, 1024, 2048),
    scope=ISLAND,
  )
  remat_policy: str = setting(
    'input',
    'What a layer keeps with model.remat: its input, also the output of '
    'attention, or also the outputs of its matrix products.',
    ('input', 'attention', 'matmuls'),
    scope=ISLAND,
    needs='model.remat',
  )
  loss_chunk: int = setting(
    0,
    'Tokens per device whose logits exist at once; 0 means as many as take '
    '128 MiB (512 on a GPU) but at least 1,024, and -1 means all.',
    OFF_OR_COUNT,
    scope=ISLAND,
  )

  def rotates(self, layer: int) -> bool:
    """Returns whether a layer, counted from 0, uses RoPE."""
    return not self.nope_interval or (layer + 1) % self.nope_interval != 0

  def slides(self, layer: int) -> bool:
    """Returns whether a layer, counted from 0, has a sliding window."""
    interval = self.global_interval
    return self.window > 0 and (not interval or (layer + 1) % interval != 0)

  @property
  def mlp_width(self) -> int:
    return self.mlp_size or int(self.width * self.mlp_ratio)

  @property
  def head_width(self) -> int:
    return self.head_size or self.width // self.heads

  @property
  def key_value_heads(self) -> int:
    return self.kv_heads or self.heads

  @property
  def input_scale(self) -> float:
    """The factor by which embeddings are multiplied on the way in."""
    automatic = self.width**0.5 if self.tie_embeddings else 1.0
    return self.embedding_scale or automatic


LORA_SUFFIX = '_lora'  # Of an adapter's path, after that of its matrix.
ROWS_SUFFIX = '_rows'  # Of the changes to the rows of `lora.tokens`.
# The matrices of a layer that can have an adapter, by their names in PEFT.
LORA_TARGETS = {
  'q_proj': 'attention/query',
  'k_proj': 'attention/key',
  'v_proj': 'attention/value',
  'o_proj': 'attention/output',
  'gate_proj': 'mlp/gate',
  'up_proj': 'mlp/up',
  'down_proj': 'mlp/down',
}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class LoraOptions:
  """Low-rank adapters, which are trained in place of the model in init_from."""

  rank: int = setting(0, 'Rank of the adapters; 0 trains the whole model.')
  alpha: float = setting(
    0.0,
    'The adapters are scaled by alpha / rank; 0 means twice the rank.',
    needs='lora.rank',
  )
  targets: str = setting(
    'all',
    f'The matrices that get an adapter: all, or some of {",".join(LORA_TARGETS)}.',
    needs='lora.rank',
  )
  base_dtype: str = setting(
    'auto',
    'How the frozen model is held. auto takes bfloat16 if the checkpoint has '
    'that type, and otherwise float32.',
    ('auto', 'float32', 'bfloat16'),
    needs='lora.rank',
  )
  tokens: str = setting(
    'auto',
    'Ids of the tokens whose embeddings are trained too, with commas. auto finds '
    "the chat template's untrained tokens.",
    needs='lora.rank',
  )
  adapter: str = setting(
    '',
    'A PEFT adapter of init_from to continue.',
    needs='lora.rank',
  )

  @property
  def token_ids(self) -> tuple[int, ...]:
    words = (
      [] if self.tokens == 'auto' else self.tokens.replace(',', ' ').split()
    )
    return tuple(sorted(set(map(int, words))))

  @property
  def scale(self) -> float:
    return self.alpha / self.rank if self.alpha else 2.0

  @property
  def names(self) -> list[str]:
    given = self.targets.replace(',', ' ').split()
    return list(LORA_TARGETS) if given in (['all'], ['all-linear']) else given

  @property
  def paths(self) -> list[str]:
    """The targeted matrices within a layer."""
    return [path for name, path in LORA_TARGETS.items() if name in self.names]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ResNetOptions:
  """The ResNet; the default is ResNet-18."""

  depth: int = setting(18, 'Number of layers with weights.', tuple(BLOCKS))
  width: int = setting(
    64, 'Channels of the first stage; each stage doubles them.', COUNT
  )
  classes: int = setting(10, 'Number of classes.', Range(2))

  def __post_init__(self) -> None:
    if self.depth not in BLOCKS:
      known = ', '.join(map(str, BLOCKS))
      problem = Problem('model.depth', str(self.depth), f'one of {known}', '')
      raise UserError([problem])


# The named scope of products that only move tokens, which the MFU leaves out.
ROUTING_SCOPE = 'diloco_jax_routing'
