"""Reads and writes LoRA adapters in the format of the library PEFT."""

from collections.abc import Mapping, Sequence
import math
import os
import pathlib

import numpy as np

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import hub
from diloco_jax.models.pretrained import weights

CONFIG, WEIGHTS = 'adapter_config.json', 'adapter_model.safetensors'
_ROWS = 'token_adapter.trainable_tokens_delta'  # They replace the base's rows.
# Variants of LoRA that compute something else from the same tensors.
_UNSUPPORTED = (
  'use_dora', 'rank_pattern', 'alpha_pattern', 'layer_replication', 'modules_to_save',
  'layers_to_transform', 'alora_invocation_tokens', 'use_qalora', 'lora_bias',
)  # fmt: skip


def _module(path: str) -> str:
  return weights.tensor_name(path).removesuffix('.weight')


def _key(path: str, name: str) -> str:
  return f'base_model.model.{_module(path)}.{name}'


def is_adapter(source: str) -> bool:
  return (hub.fetch(source, [CONFIG]) / CONFIG).is_file()


class Adapter:
  """An adapter in a folder or on the Hub. Its methods raise UserError."""

  def __init__(self, source: str):
    self._source, folder = source, hub.fetch(source, [CONFIG, WEIGHTS])
    self._config = config = hub.read_json(folder / CONFIG)
    odd = [x for x in _UNSUPPORTED if config.get(x)]
    odd += ['peft_type'] * (config.get('peft_type') != 'LORA')
    # The other initializations change the base model.
    if config.get('init_lora_weights') not in (
      None,
      True,
      False,
      'gaussian',
      'eva',
      'orthogonal',
    ):
      odd.append('init_lora_weights')
    if odd:
      raise self._error(f'{odd[0]}={config.get(odd[0])!r:.80}')
    with weights.open_file(folder / WEIGHTS) as file:
      self._tensors = {x: file.get_tensor(x) for x in file.keys()}  # noqa: SIM118

  def _error(self, got: str) -> UserError:
    fix = (
      "merge it into its base with PEFT's merge_and_unload, and start from that"
    )
    return UserError(
      [Problem(self._source, got, 'a plain LoRA adapter of this model', fix)]
    )

  def base(self) -> str:
    """Returns its base model, as `init_from` names one."""
    name, revision = (
      str(self._config.get('base_model_name_or_path') or ''),
      self._config.get('revision'),
    )
    if any(pathlib.Path(self._source).glob('model*.safetensors')):
      got = 'an adapter beside weights that may already include it'
      fix = f'to apply it, also give this folder as lora.adapter; otherwise move {CONFIG} away'
      raise UserError([Problem(self._source, got, '', fix)])
    if os.path.isdir(name):
      return name
    if not name or name.startswith(('/', '.', '~')):
      fix = 'give your copy as init_from, and the adapter as lora.adapter'
      raise UserError(
        [Problem(self._source, f'no base model at {name!r}', '', fix)]
      )
    return f'{hub.HUB_PREFIX}{name}@{revision or "main"}'

  def _ids(self, path: str) -> list[int]:
    ids = self._config.get('trainable_token_indices') or []
    if isinstance(ids, dict):
      ids = next((x for k, x in ids.items() if _module(path).endswith(k)), [])
    elif path != 'embed':
      ids = []
    if not isinstance(ids, list) or not all(type(x) is int for x in ids):
      raise self._error(f'trainable_token_indices={ids!r:.80}')
    return ids

  def settings(self) -> dict[str, int | float | str]:
    """Returns the `lora` settings that continue it."""
    rank, alpha = self._config.get('r'), self._config.get('lora_alpha')
    if (
      type(rank) is not int
      or not isinstance(alpha, int | float)
      or not (rank > 0 and 0 < alpha < math.inf)
    ):
      raise self._error(f'r={rank!r:.40} and lora_alpha={alpha!r:.40}')
    targets = {
      x.split('.')[-3] for x in self._tensors if x.endswith('.lora_A.weight')
    }
    tokens = sorted({*self._ids('embed'), *self._ids('lm_head')})
    return {
      'rank': rank,
      'alpha': float(
        alpha * rank**0.5 if self._config.get('use_rslora') else alpha
      ),
      'targets': ','.join(sorted(targets)),
      'tokens': ','.join(map(str, tokens)) or 'auto',
    }

  def read(
    self,
    shapes: weights.Shapes,
    base: weights.Checkpoint,
    tokens: Sequence[int],
  ) -> dict[str, weights.Array]:
    """Returns the trainable parameters with these paths and shapes."""
    left, found = dict(self._tensors), {}
    try:
      for name, shape in shapes.items():
        path = name.rpartition('_')[0]
        x = found[name] = np.zeros(shape, np.float32)
        if path not in base.tables:
          a, b = (left.pop(_key(path, f'lora_{y}.weight')) for y in 'AB')
          x[:] = np.concatenate([a.T, b]).reshape(shape)
        elif ids := self._ids(path):
          x[list(map(tokens.index, ids))] = left.pop(
            _key(path, _ROWS)
          ) - base.rows(path, ids)
    except (KeyError, ValueError) as e:
      raise self._error(
        f'a tensor that is missing or has another shape ({e})'
      ) from e
    if left:
      raise self._error(f'the unexpected tensor {min(left)}')
    return found


def write(
  folder: pathlib.Path,
  factors: Mapping[str, tuple[weights.Array, weights.Array]],
  *,
  alpha: float,
  base: str,
  dtype: str,
  tokens: Sequence[int] = (),
  rows: Mapping[str, weights.Array] | None = None,
) -> None:
  """Writes the adapters; the configuration comes last.

  Args:
    folder: An existing folder.
    factors: A [in, rank] and B [out, rank], by the path of their matrix.
    alpha: The adapters are scaled by alpha / rank.
    base: The base model, as a folder or hf:NAME@REVISION.
    dtype: The type of the stored values, a key of `weights.DTYPES`.
    tokens: The ids whose rows were trained.
    rows: Those rows, by the path of their table.
  """
  tensors, modules = {}, set()
  for path, (a, b) in factors.items():
    modules.add(_module(path).rpartition('.')[2])
    for name, x in (('lora_A', a), ('lora_B', b.T)):
      tensors[_key(path, f'{name}.weight')] = weights.converted(path, x, dtype)
  for path, x in (rows or {}).items():
    tensors[_key(path, _ROWS)] = weights.converted('embed', x, dtype)
  weights.save(folder / WEIGHTS, tensors)
  name, revision = hub.parse(base) if hub.is_hub(base) else (base, None)
  config = {
    'peft_type': 'LORA',
    'task_type': 'CAUSAL_LM',
    'r': next(iter(factors.values()))[0].shape[1],
    'lora_alpha': int(alpha) if alpha == int(alpha) else alpha,
    'lora_dropout': 0.0,
    'target_modules': sorted(modules),
    'bias': 'none',
    'inference_mode': True,
    'base_model_name_or_path': name,
    'revision': revision,
  }
  if rows:
    config['trainable_token_indices'] = {
      _module(x).rpartition('.')[2]: list(tokens) for x in rows
    }
  hub.write_json(folder / CONFIG, config)
