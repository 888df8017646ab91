"""Reads and writes the transformer's parameters as safetensors files.

Parameters are named by their paths, such as `layers/0/attention/query`.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
import contextlib
import math
import pathlib
import re
from typing import TYPE_CHECKING, NamedTuple

import ml_dtypes
import numpy as np
import numpy.typing as npt

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import hub

if TYPE_CHECKING:
  import safetensors

type Array = npt.NDArray[np.float32]
type Shapes = Mapping[str, tuple[int, ...]]

SINGLE_FILE = 'model.safetensors'
INDEX_FILE = 'model.safetensors.index.json'
SHARD_BYTES = 2 << 30  # An export holds one shard in memory at a time.
# Importing ml_dtypes also lets safetensors return bfloat16 NumPy arrays.
DTYPES: dict[str, npt.DTypeLike] = {
  'float32': np.float32,
  'bfloat16': ml_dtypes.bfloat16,
  'float16': np.float16,
}
_BLOCK_ELEMENTS = 1 << 24
_VISION = re.compile(r'(model\.)?(vision_tower|multi_modal_projector)\.')
_STORED_DTYPES = ('F32', 'BF16', 'F16')
_EMBED, _HEAD = 'model.embed_tokens.weight', 'lm_head.weight'
_OUTSIDE_LAYERS = {
  'embed': _EMBED,
  'norm/scale': 'model.norm.weight',
  'lm_head': _HEAD,
}
_IN_LAYERS = {
  'attention_norm/scale': 'input_layernorm.weight',
  'attention/query': 'self_attn.q_proj.weight',
  'attention/key': 'self_attn.k_proj.weight',
  'attention/value': 'self_attn.v_proj.weight',
  'attention/output': 'self_attn.o_proj.weight',
  'attention/query_bias': 'self_attn.q_proj.bias',
  'attention/key_bias': 'self_attn.k_proj.bias',
  'attention/value_bias': 'self_attn.v_proj.bias',
  'attention/output_bias': 'self_attn.o_proj.bias',
  'attention/query_norm/scale': 'self_attn.q_norm.weight',
  'attention/key_norm/scale': 'self_attn.k_norm.weight',
  'mlp_norm/scale': 'post_attention_layernorm.weight',
  'attention_post_norm/scale': 'post_attention_layernorm.weight',
  'mlp_pre_norm/scale': 'pre_feedforward_layernorm.weight',
  'mlp_post_norm/scale': 'post_feedforward_layernorm.weight',
  'mlp/gate': 'mlp.gate_proj.weight',
  'mlp/up': 'mlp.up_proj.weight',
  'mlp/down': 'mlp.down_proj.weight',
}


def tensor_name(path: str) -> str:
  """Returns the Hugging Face name of a parameter, or the path if it has none."""
  match path.split('/', 2):
    case ['layers', index, rest] if rest in _IN_LAYERS:
      return f'model.layers.{index}.{_IN_LAYERS[rest]}'
  return _OUTSIDE_LAYERS.get(path, path)


def _is_transposed(path: str) -> bool:
  """PyTorch stores a linear layer as [out, in], the transformer as [in, out]."""
  return path != 'embed'


class _Stored(NamedTuple):
  file: pathlib.Path
  shape: tuple[int, ...]
  dtype: str
  key: str  # In its file.


@contextlib.contextmanager
def open_file(file: pathlib.Path) -> Iterator['safetensors.safe_open']:
  with hub.needs_extra(str(file)):
    import safetensors
  try:
    with safetensors.safe_open(file, framework='numpy') as opened:
      yield opened
  except (safetensors.SafetensorError, OSError) as e:
    expected = 'a complete safetensors file'
    fix = 'download or copy it again; a Git clone needs Git LFS'
    raise UserError([Problem(str(file), str(e), expected, fix)]) from e


def _weight_files(
  source: str, say: Callable[[str], None]
) -> list[pathlib.Path]:
  def fetch(names: list[str]) -> pathlib.Path:
    missing = hub.is_hub(source) and not all(
      hub.is_cached(source, name) for name in names
    )
    if missing:
      say(f'downloading the weights of {source}')
    return hub.fetch(source, names, progress=missing)

  folder = hub.fetch(source, [INDEX_FILE])
  names = [SINGLE_FILE]
  if (folder / INDEX_FILE).exists() and not (folder / SINGLE_FILE).exists():
    shards = hub.read_json(folder / INDEX_FILE).get('weight_map')
    if not isinstance(shards, dict):
      where = str(folder / INDEX_FILE)
      raise UserError(
        [Problem(where, 'no weight_map', 'an index of shards', '')]
      )
    names = sorted({str(name) for name in shards.values()})
  folder = fetch(names)
  if names == [SINGLE_FILE] and not (folder / SINGLE_FILE).exists():
    problem = Problem(
      source,
      f'neither {SINGLE_FILE} nor {INDEX_FILE}',
      'weights in the safetensors format',
      'pytorch_model.bin is a pickle and is not read; convert it with'
      ' save_pretrained of transformers',
    )
    raise UserError([problem])
  return [folder / name for name in names]


def _some(names: Iterable[str]) -> str:
  first, *rest = sorted(names)
  more = f' and {len(rest) - 2} more' if len(rest) > 2 else ''
  return ', '.join([first, *rest[:2]]) + more


class Checkpoint:
  """The weights of a Hugging Face model, checked against a model's shapes."""

  def __init__(self, source: str, shapes: Shapes, say: Callable[[str], None]):
    """Downloads the weights if needed and checks their headers.

    Args:
      source: A model folder or a repository; see `files`.
      shapes: The shape of each parameter, by path.
      say: Receives a line when a download starts.

    Raises:
      UserError: A file is missing or damaged, or the tensors do not fit.
    """
    self._stored: dict[str, _Stored] = {}
    for file in _weight_files(source, say):
      self._index(file)
    self._names = {path: tensor_name(path) for path in shapes}
    tied = 'lm_head' not in shapes
    if tied and _HEAD in self._stored:
      self._drop_tied_head(source)
    self._check(source, shapes)

  def read(self, path: str, dtype: npt.DTypeLike = np.float32) -> Array:
    """Returns one parameter, in memory of its own."""
    shape, flips = self._stored[self._names[path]].shape, _is_transposed(path)
    found: Array = np.empty(shape[::-1] if flips else shape, dtype)
    for first, block in self.blocks(path):
      (found.T if flips else found)[first : first + len(block)] = block
    return found

  def blocks(self, path: str) -> Iterator[tuple[int, npt.NDArray[np.generic]]]:
    """Yields a few stored rows of a parameter at a time, and the first's index."""
    file, (rows, *rest), _, key = self._stored[self._names[path]]
    step = max(1, _BLOCK_ELEMENTS // math.prod(rest))
    for first in range(0, rows, step):
      # Closing the file unmaps the pages that were read.
      with open_file(file) as opened:
        block = opened.get_slice(key)[first : min(rows, first + step)]
      yield first, block

  def rows(self, path: str, ids: Sequence[int]) -> Array:
    """Returns the rows of some tokens in one of `tables`."""
    file, *_, key = self._stored[self._names[path]]
    with open_file(file) as opened:
      return np.array(
        [opened.get_slice(key)[k : k + 1][0] for k in ids], np.float32
      )

  @property
  def tables(self) -> dict[str, int]:
    """The number of tokens in the embedding, and in the head unless it is tied."""
    return {
      x: self._stored[self._names[x]].shape[0]
      for x in ('embed', 'lm_head')
      if x in self._names
    }

  @property
  def is_bfloat16(self) -> bool:
    return all(x.dtype == 'BF16' for x in self._stored.values())

  def _tensor(self, name: str) -> npt.NDArray[np.generic]:
    # Closing the file after each tensor unmaps the pages that were read.
    with open_file(self._stored[name].file) as opened:
      return np.asarray(opened.get_tensor(self._stored[name].key))

  def _index(self, file: pathlib.Path) -> None:
    with open_file(file) as opened:
      for key in opened.keys():  # noqa: SIM118
        name = key.replace('language_model.', '')  # Of a multimodal model.
        if name in self._stored:
          got = f'{name}, which {self._stored[name].file.name} has too'
          raise UserError([Problem(str(file), got, 'each tensor once', '')])
        # Old checkpoints store this table, which follows from config.json.
        if not name.endswith('rotary_emb.inv_freq') and not _VISION.match(name):
          header = opened.get_slice(key)
          shape = tuple(header.get_shape())
          self._stored[name] = _Stored(file, shape, header.get_dtype(), key)

  def _drop_tied_head(self, source: str) -> None:
    """A tied matrix may be stored under either name, or under both."""
    if _EMBED not in self._stored:
      self._names['embed'] = _HEAD
      return
    if not {self._stored[x].dtype for x in (_EMBED, _HEAD)} <= {
      *_STORED_DTYPES
    }:
      return
    if not np.array_equal(self._tensor(_EMBED), self._tensor(_HEAD)):
      got = f'an {_HEAD} that differs from {_EMBED}'
      expected = 'one matrix, because tie_word_embeddings is true'
      fix = 'set it to false in config.json'
      raise UserError([Problem(source, got, expected, fix)])
    del self._stored[_HEAD]

  def _check(self, source: str, shapes: Shapes) -> None:
    wanted = {
      self._names[path]: shape[::-1] if _is_transposed(path) else shape
      for path, shape in shapes.items()
    }
    stored = self._stored
    found = {
      'missing tensors': wanted.keys() - stored.keys(),
      'unexpected tensors': stored.keys() - wanted.keys(),
      'tensors of another shape': [
        f'{name} {list(x.shape)} instead of {list(wanted[name])}'
        for name, x in stored.items()
        if wanted.get(name, x.shape) != x.shape
      ],
      f'tensors that are not {", ".join(_STORED_DTYPES)}': [
        f'{name} ({x.dtype})'
        for name, x in stored.items()
        if x.dtype not in _STORED_DTYPES
      ],
    }
    problems = [
      Problem(source, f'{what}: {_some(names)}', "the model's parameters", '')
      for what, names in found.items()
      if names
    ]
    if problems:
      raise UserError(problems)


def write(
  folder: pathlib.Path, params: Mapping[str, Array], dtype: str
) -> None:
  """Writes parameters, by path, as one file or as shards with an index.

  Raises:
    UserError: A value is too large for `dtype`, which is a key of DTYPES.
    OSError: A file cannot be written.
  """
  itemsize = np.dtype(DTYPES[dtype]).itemsize
  shards: list[list[str]] = [[]]
  used = 0
  for path, value in params.items():
    if used and used + value.size * itemsize > SHARD_BYTES:
      shards.append([])
      used = 0
    shards[-1].append(path)
    used += value.size * itemsize
  weight_map: dict[str, str] = {}
  for number, paths in enumerate(shards, start=1):
    name = f'model-{number:05}-of-{len(shards):05}.safetensors'
    file = folder / (name if len(shards) > 1 else SINGLE_FILE)
    tensors = {tensor_name(x): converted(x, params[x], dtype) for x in paths}
    save(file, tensors)
    weight_map |= dict.fromkeys(tensors, name)
    del tensors
  if len(shards) > 1:
    total = itemsize * sum(value.size for value in params.values())
    index = {'metadata': {'total_size': total}, 'weight_map': weight_map}
    hub.write_json(folder / INDEX_FILE, index)


def save(
  file: pathlib.Path, tensors: dict[str, npt.NDArray[np.generic]]
) -> None:
  """Writes one safetensors file. Raises OSError."""
  with hub.needs_extra('export'):
    import safetensors.numpy
  try:
    safetensors.numpy.save_file(tensors, file, metadata={'format': 'pt'})
    file.chmod(file.parent.stat().st_mode & 0o666)  # It ignores the umask.
  except safetensors.SafetensorError as e:
    raise OSError(str(e)) from e


def converted(path: str, value: Array, dtype: str) -> npt.NDArray[np.generic]:
  """Returns a parameter as PyTorch stores it. Raises UserError if it overflows."""
  with np.errstate(over='ignore'):
    tensor = np.ascontiguousarray(
      value.T if _is_transposed(path) else value, DTYPES[dtype]
    )
  if np.isinf(tensor).any():
    got = f'values that are infinite in {dtype}'
    raise UserError([Problem(path, got, 'finite ones', 'try --dtype=float32')])
  return tensor
