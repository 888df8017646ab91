"""Prepares three kinds of text and a small pretrained model for faults.py.

The texts come from installed packages, so their versions
must be those of constraints.txt to reproduce the figures exactly.
"""

from collections.abc import Mapping
import importlib.metadata
import json
import pathlib
import random

import matplotlib
from ml_collections import ConfigDict
import numpy as np

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.tasks.language_model import LanguageModelTask
from experiments.configs import study

# The documents of each site, which have `LENGTH` bytes.
DOCUMENTS = {'prose': 300, 'fonts': 300, 'headers': 30}
LENGTH, HELD_OUT = 512, 40
PACKAGES = (
  'jax flax optax matplotlib scipy rich ml_collections psutil xxhash humanize'
)
# What the small model needs, in every arm.
MODEL = {
  'lora.rank': 0,
  'model.remat': False,
  'model.scan': False,
  'data.sequence': 64,
  'data.batch': 8,
  'data.epochs': 1.0,
  'inner.lr': 3e-3,
  'inner.warmup_steps': 10,
  'inner.weight_decay': 0.0,
  'checkpoint.every_s': 0.0,
  'metrics.eval_tokens': LENGTH * HELD_OUT,
  'metrics.final_eval_tokens': 512,
}


def make_task(config: config_lib.RunConfig) -> LanguageModelTask:
  return LanguageModelTask(config.model, config.data, config.seed)


def _texts() -> dict[str, str]:
  def read(folder: str, pattern: str) -> str:
    return ''.join(
      x.read_text('latin-1')
      for x in sorted(pathlib.Path(folder).rglob(pattern))
    )

  found = map(importlib.metadata.distribution, PACKAGES.split())
  return {
    'prose': ''.join(x.read_text('METADATA') or '' for x in found),
    'fonts': read(matplotlib.get_data_path(), '*.afm'),
    'headers': read(np.get_include(), '*.h'),
  }


def prepare(folder: pathlib.Path) -> None:
  """Writes the texts, and trains the checkpoint on Python's standard library."""
  if (folder / 'base' / 'summary.json').exists():
    return
  files: dict[str, list[str]] = {'pooled': []}
  for name, text in _texts().items():
    plain = ' '.join(text.split()) if name == 'prose' else text
    parts = [
      plain[k : k + LENGTH] for k in range(0, len(plain) - LENGTH, LENGTH)
    ]
    parts = random.Random(0).sample(parts, HELD_OUT + DOCUMENTS[name])
    files |= {f'{name}_test': parts[:HELD_OUT], name: parts[HELD_OUT:]}
    files['pooled'] += files[name]
  folder.mkdir(parents=True, exist_ok=True)
  for name, parts in files.items():
    lines = (json.dumps({'text': x}) + '\n' for x in parts)
    (folder / f'{name}.jsonl').write_text(''.join(lines), 'utf-8')
  config = study.get_config()
  config.preset, config.sync = 'data_parallel', config_lib.default_config().sync
  diloco_jax.run(
    make_task(config_lib.resolve(config)), config, 'virtual', folder / 'base'
  )


def configured(
  config: ConfigDict, folder: pathlib.Path, settings: Mapping[str, object]
) -> ConfigDict:
  """Gives a config the small checkpoint, and each island one of the texts."""
  config.update_from_flattened_dict(
    {'islands': len(DOCUMENTS), **MODEL, **settings}
  )
  config.init_from = str(folder / 'base')
  config.data.path = str(folder / 'pooled.jsonl')
  config.data.eval_path = str(folder / 'prose_test.jsonl')
  config.launch.unequal = ','.join(
    f'{k}.data.path={folder / x}.jsonl,{k}.data.eval_path={folder / x}_test.jsonl'
    for k, x in enumerate(DOCUMENTS)
    if k < config.islands and config.islands > 1
  )
  return config
