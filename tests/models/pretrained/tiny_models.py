"""Tiny random checkpoints in the Hugging Face format, made without PyTorch."""

import json

import jax
import ml_dtypes
import numpy as np
import safetensors.numpy
import tokenizers

from diloco_jax import config as config_lib
from diloco_jax.config import serialization
from diloco_jax.runs import assembly
from diloco_jax.runs.saved_models import warm_start
from diloco_jax.storage import parameters

BEGIN, END = 1, 2
TOKENS = np.random.default_rng(0).integers(0, 300, (2, 24)).astype(np.int32)
COMMON = dict(
  vocab_size=320, hidden_size=24, num_hidden_layers=2, num_attention_heads=4,
  num_key_value_heads=2, intermediate_size=34, rms_norm_eps=1e-2,
  max_position_embeddings=64, bos_token_id=BEGIN, eos_token_id=END,
)  # fmt: skip
LLAMA3_ROPE = dict(
  rope_type='llama3', factor=8.0, low_freq_factor=1.0, high_freq_factor=4.0,
  original_max_position_embeddings=40,
)  # fmt: skip
CONFIGS = {
  'llama3': dict(
    COMMON, model_type='llama', rope_theta=50.0, rope_scaling=LLAMA3_ROPE,
    head_dim=8, tie_word_embeddings=True,
  ),
  'llama_bias': dict(COMMON, model_type='llama', attention_bias=True),
  'qwen2': dict(
    COMMON, model_type='qwen2', rope_theta=1e6, use_sliding_window=False,
    sliding_window=4, max_window_layers=1,
  ),
  'qwen3': dict(
    COMMON, model_type='qwen3', head_dim=10, tie_word_embeddings=True,
    rope_parameters=dict(rope_type='default', rope_theta=300.0),
  ),
  'mistral': dict(
    COMMON, model_type='mistral', head_dim=8, rope_theta=200.0,
    sliding_window=None,
  ),
  'smollm3': dict(
    COMMON, model_type='smollm3', rope_theta=70.0, no_rope_layers=[1, 0],
    no_rope_layer_interval=2, tie_word_embeddings=True, pad_token_id=0,
  ),
}  # fmt: skip
DTYPES = {
  'llama3': ml_dtypes.bfloat16, 'llama_bias': np.float32,
  'qwen2': np.float16, 'qwen3': ml_dtypes.bfloat16,
  'mistral': ml_dtypes.bfloat16, 'smollm3': np.float32,
}  # fmt: skip


def tensors(name):
  """Returns random weights in which biases and norm scales matter."""
  config = CONFIGS[name]
  size = config.get('head_dim', 6)
  layer = {
    'input_layernorm.weight': (24,),
    'post_attention_layernorm.weight': (24,),
    'self_attn.q_proj.weight': (4 * size, 24),
    'self_attn.k_proj.weight': (2 * size, 24),
    'self_attn.v_proj.weight': (2 * size, 24),
    'self_attn.o_proj.weight': (24, 4 * size),
    'mlp.gate_proj.weight': (34, 24),
    'mlp.up_proj.weight': (34, 24),
    'mlp.down_proj.weight': (24, 34),
  }
  for x in {'qwen2': 'qkv', 'llama_bias': 'qkvo'}.get(name, ''):
    layer[f'self_attn.{x}_proj.bias'] = layer[f'self_attn.{x}_proj.weight'][:1]
  if name == 'qwen3':
    layer |= {f'self_attn.{x}_norm.weight': (size,) for x in 'qk'}
  shapes = {'model.embed_tokens.weight': (320, 24), 'model.norm.weight': (24,)}
  shapes |= {f'model.layers.{k}.{x}': layer[x] for k in (0, 1) for x in layer}
  if not config.get('tie_word_embeddings'):
    shapes['lm_head.weight'] = (320, 24)
  rng = np.random.default_rng(0)
  return {
    key: rng.normal('norm' in key, 0.3, shape).astype(DTYPES[name])
    for key, shape in shapes.items()
  }


def write_tokenizer(folder):
  """Writes a tokenizer that adds a begin token, with fewer tokens than 320."""
  made = tokenizers.Tokenizer(tokenizers.models.BPE())
  made.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(
    add_prefix_space=False
  )
  made.decoder = tokenizers.decoders.ByteLevel()
  trainer = tokenizers.trainers.BpeTrainer(
    vocab_size=270,
    special_tokens=['<|endoftext|>', '<begin>', '<end>'],
    initial_alphabet=tokenizers.pre_tokenizers.ByteLevel.alphabet(),
    show_progress=False,
  )
  made.train_from_iterator(['the sea carries the boat'] * 9, trainer)
  made.post_processor = tokenizers.processors.TemplateProcessing(
    single='<begin> $A', special_tokens=[('<begin>', BEGIN)]
  )
  made.save(str(folder / 'tokenizer.json'))
  config = dict(
    tokenizer_class='PreTrainedTokenizerFast', bos_token='<begin>',
    eos_token='<end>',
  )  # fmt: skip
  (folder / 'tokenizer_config.json').write_text(json.dumps(config))


def write(folder, name='llama3', weights=None, shards=1, **changes):
  """Writes a model folder and returns it."""
  folder.mkdir(parents=True, exist_ok=True)
  (folder / 'config.json').write_text(json.dumps(CONFIGS[name] | changes))
  write_tokenizer(folder)
  weights = weights or tensors(name)
  file_of = {
    key: f'part{k % shards}.safetensors' if shards > 1 else 'model.safetensors'
    for k, key in enumerate(weights)
  }
  for file in set(file_of.values()):
    part = {key: x for key, x in weights.items() if file_of[key] == file}
    safetensors.numpy.save_file(part, folder / file, {'format': 'pt'})
  if shards > 1:
    index = json.dumps({'metadata': {}, 'weight_map': file_of})
    (folder / 'model.safetensors.index.json').write_text(index)
  return folder


def read(folder):
  """Returns all tensors of a model folder."""
  return {
    key: x
    for file in folder.glob('*.safetensors')
    for key, x in safetensors.numpy.load_file(file).items()
  }


def config(init_from='', task='language_model', **settings):
  """Returns the configuration of a short run; `a__b` stands for `a.b`."""
  made = config_lib.default_config(task)
  made.init_from = str(init_from)
  made.islands, made.steps = 2, 4
  made.data.batch = 2
  made.inner.warmup_steps = 1
  made.sync.period = made.sync.fragments = 2
  made.metrics.tensorboard = False
  if 'sequence' in made.data:
    made.data.sequence = 16
  made.update_from_flattened_dict(
    {key.replace('__', '.'): x for key, x in settings.items()}
  )
  return made


def imported(source, **settings):
  """Returns the run, the task and the initial parameters."""
  run = config_lib.resolve(config(source, **settings))
  task = assembly.make_task(run)
  return run, task, assembly.initial_params(run, task)


def untrained_run(workdir, source='', **settings):
  """Writes the directory of a run that has ended where it began."""
  if source:
    run, task, params = imported(source, **settings)
  else:
    run = config_lib.resolve(config(**settings))
    task = assembly.make_task(run)
    rng = np.random.default_rng(0)
    params = jax.tree.map(
      lambda x: rng.normal(x.ndim == 1, 0.2, x.shape).astype(x.dtype),
      assembly.param_shapes(task, 0),
    )
  workdir.mkdir()
  warm_start.record(run, workdir)
  serialization.save(run, workdir)
  parameters.save(workdir / 'model', params)
  return task, params
