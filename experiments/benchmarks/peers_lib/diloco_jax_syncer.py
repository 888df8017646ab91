"""The syncer of a trial. Settings that are not named here are the defaults."""

import sys

from diloco_jax import config as config_lib
from diloco_jax import launch
from experiments.benchmarks.peers_lib import spec as spec_lib
from experiments.benchmarks.peers_lib import workload


def main() -> None:
  spec = spec_lib.Spec.load(sys.argv[1])
  config = config_lib.default_config()
  config.islands = spec.shape.workers
  config.steps = 1_000_000  # The trial ends the run.
  config.data.batch = spec_lib.BATCH
  config.sync.fragments = spec_lib.LAYERS
  config.sync.period = spec_lib.PERIOD
  config.outer.lr = spec_lib.OUTER_LR
  config.outer.momentum = spec_lib.OUTER_MOMENTUM
  config.sync.upload = config.sync.download = spec.codec or 'f32'
  config.launch.address = spec.host()
  config.launch.port = spec_lib.PORT
  launch.serve(
    config_lib.resolve(config),
    spec.path('run'),
    params=workload.initial_layers(spec.shape.width),
  )


if __name__ == '__main__':
  main()
