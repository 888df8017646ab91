"""Fine-tunes a small run with each default rate, and with that for pretraining.

python -m experiments.studies.rates.fine_tuning
"""

import pathlib
import tempfile

from ml_collections import ConfigDict

import diloco_jax

# The arguments of each method for a model that starts at random.
PRETRAINING = {
  'diloco': {'lr': 0.01},
  'fedadam': {'outer_lr': 0.01},
  'splus': {'lr': 0.075},
}


def config_of(islands: int, steps: int, batch: int) -> ConfigDict:
  config = diloco_jax.config.default_config()
  config.islands = islands
  config.steps = steps
  config.data.batch = batch
  config.data.sequence = 32
  config.metrics.eval_tokens = config.metrics.final_eval_tokens = 4096
  config.metrics.tensorboard = False
  return config


def held_out_loss(
  config: ConfigDict, workdir: pathlib.Path | None = None
) -> float:
  result = diloco_jax.run(diloco_jax.make_task, config, 'virtual', workdir)
  return float(result.summary['eval_loss'])


def main() -> None:
  with tempfile.TemporaryDirectory() as folder:
    config = config_of(islands=1, steps=192, batch=32)
    config.sync.fragments = 1
    config.model.width = 96
    config.model.depth = 1
    config.model.heads = 2
    lines = [f'pretrained: {held_out_loss(config, pathlib.Path(folder)):.3f}']
    for method, pretraining in PRETRAINING.items():
      for arguments in pretraining, {}:
        config = config_of(islands=2, steps=96, batch=1)
        config.init_from = folder
        config.method = method
        config.method_args = arguments
        loss = held_out_loss(config)
        lines.append(f'{method} with {arguments or "its defaults"}: {loss:.3f}')
  print(*lines, sep='\n')


if __name__ == '__main__':
  main()
