"""Settings that differ from task to task: its model and its data."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from diloco_jax.errors import Problem

LANGUAGE_MODEL = 'language_model'
MASKED_LANGUAGE_MODEL = 'masked_language_model'
IMAGE_CLASSIFICATION = 'image_classification'
Section = dict[str, Any]  # setting by name

# Settings added since version 0.1.0, by dotted path; see `config_history`.
ADDED: dict[str, bool | int | float | str] = {
  'model.kv_heads': 0,
  'model.head_size': 0,
  'model.mlp_size': 0,
  'model.norm_eps': 1e-6,
  'model.embedding_scale': 0.0,
  'model.qkv_bias': False,
  'model.output_bias': False,
  'model.rope_factor': 1.0,
  'model.rope_low_freq_factor': 1.0,
  'model.rope_high_freq_factor': 4.0,
  'model.rope_original_length': 8192,
}


def _transformer() -> Section:
  return {
    'vocab': 256,  # tokens: bytes
    'width': 64,  # features of the residual stream
    'depth': 2,  # layers
    'heads': 4,  # attention heads; width / heads must be whole and even
    'kv_heads': 0,  # key-value heads, a divisor of heads; 0: as many as heads
    'head_size': 0,  # features of a head, even; 0: width / heads
    'mlp_ratio': 2.75,  # features of the gated MLP / width
    'mlp_size': 0,  # features of the gated MLP; 0: width * mlp_ratio
    'norm_eps': 1e-6,  # added to the mean square in RMSNorm
    # Multiplies the input embeddings; 0: sqrt(width) if they are tied, else 1.
    'embedding_scale': 0.0,
    'qkv_bias': False,  # biases in the query, key and value projections
    'output_bias': False,  # a bias in the attention's output projection
    'tie_embeddings': False,  # one matrix for input and output
    'qk_norm': False,  # normalise queries and keys, with a learned gain
    'rope_theta': 100.0,  # base of the rotary wavelengths, positions
    # Llama 3 RoPE scaling divides the low frequencies by this factor; 1: off.
    'rope_factor': 1.0,
    # A frequency is low if it completes fewer than rope_low_freq_factor turns
    # in rope_original_length positions, and is kept above rope_high_freq_factor.
    'rope_low_freq_factor': 1.0,
    'rope_high_freq_factor': 4.0,
    'rope_original_length': 8192,
    'experts': 0,  # MLPs that a layer's tokens are dealt to; 0: one for all
    'experts_used': 2,  # by each token
    'capacity': 1.25,  # tokens that an expert takes / its even share
    'balance': 0.01,  # weight of each layer's load-balance loss
    'remat': False,  # recompute layers in the backward pass: memory for time
    'scan': False,  # compile one layer and run it `depth` times
  }


def _workers() -> Section:
  return {
    'workers': 0,  # processes that make batches ahead; 0: the island's own
    'stall_s': 10.0,  # seconds without a batch: a worker is replaced
  }


def _text() -> Section:
  return {
    # Text, JSONL or ArrayRecord file, a folder of them, hf:NAME or tfds:NAME;
    # '': the standard library's source.
    'path': '',
    # A sentencepiece or tokenizers file, a Hugging Face model folder or hf:NAME;
    # '': the tokenizer of init_from, or bytes.
    'tokenizer': '',
    'sequence': 128,  # tokens predicted in one sequence
    'batch': 8,  # sequences a step, per island
    **_workers(),
  }


def _masked_text() -> Section:
  return {
    **_text(),
    'chosen': 0.15,  # share of tokens that are hidden and predicted
  }


def _resnet() -> Section:
  return {
    'depth': 18,  # layers with weights: 10, 18 or 34
    'width': 64,  # channels of the first stage; each stage doubles them
    'classes': 10,
  }


def _images() -> Section:
  return {
    'path': '',  # folder of CIFAR-10 or MNIST; '': scikit-learn's digits
    'size': 32,  # rows and columns that images are enlarged to
    'fold': 0,  # the fifth that is held out, where nothing else is
    'batch': 32,  # images a step, per island
    **_workers(),
  }


class Sections(NamedTuple):
  """The sections `model` and `data` of one task."""

  model: Callable[[], Section]
  data: Callable[[], Section]


SECTIONS = {
  LANGUAGE_MODEL: Sections(_transformer, _text),
  MASKED_LANGUAGE_MODEL: Sections(_transformer, _masked_text),
  IMAGE_CLASSIFICATION: Sections(_resnet, _images),
}


def made_for(config: Mapping[str, Any]) -> tuple[str, list[Problem]]:
  """The task whose settings a configuration has, and a problem if it names
  another one.
  """
  named = config.get('task')
  keys = [config.get(name) for name in Sections._fields]
  for task, sections in SECTIONS.items():
    if [set(x) if isinstance(x, Mapping) else None for x in keys] == [
      set(make()) for make in sections
    ]:
      if named == task or named not in SECTIONS:
        return task, []
      problem = Problem(
        'task', str(named), f"{task}, for which this configuration's settings are",
        f'start from default_config({named!r})',
      )  # fmt: skip
      return task, [problem]
  return named if named in SECTIONS else LANGUAGE_MODEL, []


def model_problems(flat: Mapping[str, Any]) -> list[Problem]:
  """Settings of a model against each other, by dotted path."""
  problems = []
  width, heads = flat['model.width'], flat.get('model.heads', 0)
  if heads and not flat.get('model.head_size') and width % (2 * heads):
    problems.append(
      Problem(
        'model.width',
        str(width),
        f'a multiple of 2 * model.heads = {2 * heads}',
        'rotary positions turn pairs of features of a head',
      )
    )
  experts, used = (
    flat.get('model.experts', 0),
    flat.get('model.experts_used', 0),
  )
  if experts and used > experts:
    problems.append(
      Problem(
        'model.experts_used',
        str(used),
        f'at most model.experts = {experts}',
        '',
      )
    )
  if 'model.kv_heads' in flat:
    problems += _transformer_problems(flat)
  return problems


def _transformer_problems(flat: Mapping[str, Any]) -> list[Problem]:
  defaults = _transformer()
  model = {name: flat[f'model.{name}'] for name in defaults}
  wrong = {}  # what is expected instead, by setting
  if model['kv_heads'] and model['heads'] % model['kv_heads']:
    wrong['kv_heads'] = f'a divisor of model.heads = {model["heads"]}'
  if model['head_size'] % 2:
    wrong['head_size'] = 'an even number, because RoPE rotates pairs'
  size, ratio = model['mlp_size'], model['mlp_ratio']
  if ratio != defaults['mlp_ratio'] and size not in (
    0,
    int(model['width'] * ratio),
  ):
    wrong['mlp_ratio'] = f'its default, because model.mlp_size is {size}'
  for name in ('norm_eps', 'rope_factor', 'rope_original_length'):
    if model[name] <= 0:
      wrong[name] = 'a number > 0'
  low = model['rope_low_freq_factor']
  if model['rope_high_freq_factor'] <= low:
    wrong['rope_high_freq_factor'] = (
      f'more than model.rope_low_freq_factor = {low}'
    )
  for name in ('low_freq_factor', 'high_freq_factor', 'original_length'):
    key = f'rope_{name}'
    if model['rope_factor'] == 1 and model[key] != defaults[key]:
      wrong[key] = 'its default, because model.rope_factor=1 turns scaling off'
  return [
    Problem(f'model.{name}', str(model[name]), expected, '')
    for name, expected in wrong.items()
  ]
