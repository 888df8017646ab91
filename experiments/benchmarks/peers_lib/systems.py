"""The commands that start each system, and the timeouts that are tried."""

import sys

from experiments.benchmarks.peers_lib import spec as spec_lib

_WORKER = f'{__package__}.worker'

# Candidates for the shortest timeouts that work, shortest first, in seconds.
LADDERS: dict[str, list[dict[str, float]]] = {
  spec_lib.TORCHFT: [
    {
      'heartbeat_timeout': heartbeat_s,
      'heartbeat_interval': min(heartbeat_s / 5, 0.1),
      'join_timeout': join_s,
      'quorum_tick': 0.01,
      'timeout': operation_s,
    }
    # On a shaped link, the quorum has to wait while a worker receives its state.
    for heartbeat_s, join_s, operation_s in (
      (0.025, 0.025, 2),
      (0.025, 0.025, 5),
      (0.1, 0.1, 5),
      (1, 1, 10),
      (1, 20, 20),
      (1, 40, 40),
    )
  ],
  spec_lib.DDP: [{'monitor_interval': x} for x in (0.01, 0.03)],
}


def coordinator(spec: spec_lib.Spec) -> list[str]:
  """Returns the command of the syncer, the lighthouse or torchrun."""
  address = f'{spec.host()}:{spec_lib.PORT}'
  if spec.system == spec_lib.DILOCO_JAX:
    return [
      sys.executable,
      '-m',
      f'{__package__}.diloco_jax_syncer',
      spec.folder,
    ]
  if spec.system == spec_lib.TORCHFT:
    return [
      f'{spec.torch_env}/bin/torchft_lighthouse',
      f'--bind={address}',
      '--min_replicas=1',
      *(
        f'--{name}_ms={round(1000 * spec.timeouts[name])}'
        for name in ('heartbeat_timeout', 'join_timeout', 'quorum_tick')
        if name in spec.timeouts
      ),
    ]
  return [
    f'{spec.torch_env}/bin/torchrun',
    '--nnodes=1',
    f'--nproc_per_node={spec.shape.workers}',
    '--rdzv_backend=c10d',
    f'--rdzv_endpoint={address}',
    f'--local_addr={spec.host()}',
    '--max_restarts=100',
    *(f'--{name}={value}' for name, value in spec.timeouts.items()),
    '--module',
    _WORKER,
    spec.folder,
  ]


def worker(spec: spec_lib.Spec, index: int) -> list[str] | None:
  """Returns the command of a worker, or None if the coordinator starts it."""
  if spec.system == spec_lib.DDP:
    return None
  is_ours = spec.system == spec_lib.DILOCO_JAX
  python = sys.executable if is_ours else f'{spec.torch_env}/bin/python'
  return [python, '-m', _WORKER, spec.folder, str(index)]
