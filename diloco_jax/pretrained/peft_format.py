"""Writes LoRA adapters as the folder that the library PEFT loads."""

from collections.abc import Mapping
import pathlib

from diloco_jax.pretrained import files
from diloco_jax.pretrained import weights

CONFIG, WEIGHTS = 'adapter_config.json', 'adapter_model.safetensors'


def write(
  folder: pathlib.Path,
  factors: Mapping[str, tuple[weights.Array, weights.Array]],
  *,
  alpha: float,
  base: str,
  dtype: str,
) -> None:
  """Writes the adapters; the configuration comes last.

  Args:
    folder: An existing folder.
    factors: A [in, rank] and B [out, rank], by the path of their matrix.
    alpha: The adapters are scaled by alpha / rank.
    base: The base model, as a folder or hf:NAME@REVISION.
    dtype: The type of the stored values, a key of `weights.DTYPES`.
  """
  tensors, modules = {}, set()
  for path, (a, b) in factors.items():
    module = weights.tensor_name(path).removesuffix('.weight')
    modules.add(module.rpartition('.')[2])
    for name, x in (('lora_A', a), ('lora_B', b.T)):
      key = f'base_model.model.{module}.{name}.weight'
      tensors[key] = weights.converted(path, x, dtype)
  weights.save(folder / WEIGHTS, tensors)
  name, revision = files.parse(base) if files.is_hub(base) else (base, None)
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
  files.write_json(folder / CONFIG, config)
