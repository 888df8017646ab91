r"""The rows of the table of arXiv 2607.03011 at 178 M parameters.

Command:
  diloco-jax plan --config=experiments/configs/published_178m.py:isoloco
  diloco-jax train --config=experiments/configs/published_178m.py \
    --workdir=runs/diloco --config.data.path=TOKENS
Expected time: Not measured; `plan` estimates it.
Hardware: One machine with eight H100 GPUs.
Result: This config has not been run at full size.

experiments/studies/published makes the tokens and trains all rows.
"""

import pathlib

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions

_SCHEDULE_STEPS = 6775
_SHARED = {
  'task': 'experiments.studies.published.task:Task',
  'islands': 8,
  'model.vocab': 32_000,
  'model.width': 1024,
  'model.depth': 9,
  'model.heads': 8,
  'model.mlp_size': 2688,
  'model.rope_theta': 10_000.0,
  'model.init_std': 0.02,
  'data.sequence': 2048,  # A row has 2,047 targets.
  'data.batch': 32,
  'inner.total_steps': _SCHEDULE_STEPS,
  'inner.warmup_steps': 677,
  'inner.warmup_lr_ratio': 0.1,
  'inner.decay_all': True,
  'inner.bf16': True,
  'launch.runtime': 'one_program',
  'mesh.topology': 'h100:8',
  'metrics.eval_every_s': 0.0,
  'metrics.final_eval_tokens': 0,
}
_WORKERS = {
  'preset': 'diloco',
  'steps': 225 * 30,
  'sync.period': 30,
  'inner.lr': 0.00138,
}
ROWS = {
  'data_parallel': {
    'preset': 'data_parallel',
    'steps': _SCHEDULE_STEPS,
    'inner.lr': 0.00195,
    'inner.weight_decay': 0.15,
    'inner.clip': 0.0,
  },
  'diloco': _WORKERS | {'outer.lr': 0.7, 'outer.momentum': 0.9},
  'isoloco': _WORKERS
  | {
    'outer.lr': 1.8,
    'outer.momentum': 0.8,
    'sync.merge': 'diloco_jax.methods.isoloco:merge',
  },
}


def get_config(row: str = 'diloco') -> ConfigDict:
  """Returns the config of `data_parallel`, `diloco` or `isoloco`."""
  if row not in ROWS:
    raise UserError([Problem('row', row, f'one of {", ".join(ROWS)}', '')])
  config = config_lib.default_config()
  config.update_from_flattened_dict(_SHARED | ROWS[row])
  config.task_args = {
    'repeats': True,  # False reads each row once.
    'shuffles_each_step': row == 'data_parallel',  # Otherwise, each round.
  }
  extensions.add_folder(
    pathlib.Path(__file__).resolve().parents[2]
  )  # It has the task.
  return config
