"""Measures the memory of `lora_chat` with the shapes of Llama 3 8B.

  python experiments/studies/chat/memory_8b.py runs/memory_8b

It needs Linux, the extras `hf` and `cuda` and 16 GiB of disk, but no GPU, and
writes memory_8b.json. The weights are zeros in a sparse file.
"""

import json
import pathlib
import re
import signal
import subprocess
import sys
import time
from unittest import mock

import jax

from diloco_jax.config import serialization
from diloco_jax.data.options import DataOptions
from diloco_jax.models.options import ModelOptions
from diloco_jax.models.pretrained import architecture
from diloco_jax.models.pretrained import weights
from diloco_jax.runs import assembly
from diloco_jax.storage import named
from diloco_jax.tasks.language_model import LanguageModelTask

CONFIG = {
  'model_type': 'llama',
  'vocab_size': 128_256,
  'hidden_size': 4096,
  'intermediate_size': 14_336,
  'num_hidden_layers': 32,
  'num_attention_heads': 32,
  'num_key_value_heads': 8,
  'dtype': 'bfloat16',
}
CLI = sys.executable, '-m', 'diloco_jax'


def write_model(folder: pathlib.Path) -> None:
  folder.mkdir(parents=True)
  (folder / 'config.json').write_text(json.dumps(CONFIG))
  task = LanguageModelTask(
    ModelOptions(**architecture.to_settings(CONFIG, '')), DataOptions(), 0
  )
  header, size = {}, 0
  for path, x in named.leaves_by_name(assembly.model_shapes(task, 0)).items():
    shape = x.shape if path == 'embed' else x.shape[::-1]
    header[weights.tensor_name(path)] = {
      'dtype': 'BF16',
      'shape': shape,
      'data_offsets': [size, size + 2 * x.size],
    }
    size += 2 * x.size
  text = json.dumps(header).encode()
  with (folder / weights.SINGLE_FILE).open('wb') as file:
    file.truncate(file.write(len(text).to_bytes(8, 'little') + text) + size)


def peak_gib(pid: int | str) -> float:
  status = pathlib.Path(f'/proc/{pid}/status').read_text()
  return int(re.findall(r'VmHWM:\s*(\d+)', status)[0]) / 2**20


def main() -> None:
  model, folder = (pathlib.Path(sys.argv[1], x) for x in ('model', 'run'))
  write_model(model)
  flags = [
    '--config=lora_chat',
    f'--config.init_from={model}',
    '--config.data.tokenizer=hf:HuggingFaceTB/SmolLM2-135M-Instruct',
  ]
  # Packed conversations are masked as documents are, and the base has no
  # trained chat tokens.
  chat = '--config.data.mask_documents=true', '--config.lora.tokens=1,2'
  plan = json.loads(
    subprocess.check_output(
      [*CLI, 'plan', *flags, *chat, '--topology=l4:1', '--json']
    )
  )
  sizes = plan['moments'] | {
    f'planned_{k}': x for k, x in plan['peak_resident_bytes'].items()
  }
  result = {k: x / 2**30 for k, x in sizes.items()}
  with subprocess.Popen(
    [*CLI, 'syncer', *flags, '--config.steps=8', f'--workdir={folder}']
  ) as syncer:
    while not any(folder.glob('checkpoints/syncer/[0-9]')):
      assert syncer.poll() is None
      time.sleep(1)
    result['syncer_until_first_checkpoint'] = peak_gib(syncer.pid)
    syncer.send_signal(signal.SIGINT)
  run = serialization.load(folder)
  task = assembly.make_task(run)
  placed = assembly.make_trainer(run, task, jax.devices('cpu')).frozen_shapes
  # A GPU's memory is not the host's, so the tensors are dropped instead.
  with mock.patch.object(assembly.local_shards, 'place', lambda *_: 0):  # noqa: PT008
    assembly.frozen_params(run, task, folder, placed)
  result['host_while_loading'] = peak_gib('self')
  text = json.dumps(
    {f'{k}_gib': round(x, 2) for k, x in result.items()}, indent=1
  )
  pathlib.Path(__file__).with_suffix('.json').write_text(text + '\n')
  print(plan['attention'], text)


if __name__ == '__main__':
  main()
