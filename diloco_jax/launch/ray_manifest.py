r"""A KubeRay manifest for TPU slices on GKE; it runs nothing.

Example:
  python -m diloco_jax.launch.ray_manifest --topology=v5e:4x4 --slices=4 \
    --image=IMAGE | kubectl apply -f -
"""

from collections.abc import Iterator, Sequence
import os
import shlex
import sys
import types
from typing import Any

import yaml

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import credentials
from diloco_jax.host import own_flags
from diloco_jax.launch.cloud.flags import is_builtin
from diloco_jax.planner import hardware
from diloco_jax.planner import sizing
from diloco_jax.training import topologies

RUNS = '/runs'  # where every pod has the volume of run folders
# GKE's names of the machines with each kind of chip.
ACCELERATORS = {
  'v4': 'tpu-v4-podslice',
  'v5e': 'tpu-v5-lite-podslice',
  'v5p': 'tpu-v5p-slice',
  'v6e': 'tpu-v6e-slice',
}
_TOPOLOGY = 'v5e:4x4'  # For a config that names none.
# The least memory of a pod, and what it gets if the run cannot be planned.
_HEAD_GIB = 48
_WORKER_GIB = 64


_FLAGS = (
  ('image', str, 'An image with diloco_jax, jax[tpu] and ray[default].'),
  (
    'config',
    'experiments/configs/lm_1b.py',
    f'A built-in config, or a file in the image or under {RUNS}, with your own modules beside it.',
  ),
  ('name', 'diloco', 'The name of the job and of its run directory.'),
  (
    'topology',
    str,
    f'That of each slice. Default: mesh.topology or {_TOPOLOGY}.',
  ),
  ('slices', 4, 'The number of islands.'),
  ('slices_max', 0, 'The most slices to use if the cluster has more.'),
  ('claim', 'runs', 'A ReadWriteMany PersistentVolumeClaim.'),
  ('ray_version', '2.61.0', 'The version of Ray in the image.'),
  (
    'head_memory',
    str,
    'For the syncer and the evaluator. Default: from `plan`.',
  ),
  ('head_cpus', int, 'For the same. Default: from `plan`.'),
  ('worker_memory', str, 'For each host of a slice. Default: from `plan`.'),
  ('env', [], 'A variable that every pod reads from the Secret.'),
  ('secret', str, 'The Secret with the variables of --env. Default: NAME-env.'),
)


def parse(words: Sequence[str] | None = None) -> types.SimpleNamespace:
  """The command line. Raises UserError."""
  usage = 'python -m diloco_jax.launch.ray_manifest prints a RayJob of TPU slices as YAML.'
  options = own_flags.parse(_FLAGS, words, usage)
  problems = (
    [] if options.image else [Problem('--image', 'nothing', 'a value', '')]
  )
  try:
    credentials.check(options.env, are_set=False)
    is_builtin(options.config)
  except UserError as e:
    problems += e.problems
  if options.topology is not None and not topologies.tpu(options.topology):
    expected = f'one of {", ".join(topologies.NAMES)}'
    problems.append(Problem('--topology', options.topology, expected, ''))
  if options.slices < 1:
    problems.append(Problem('--slices', str(options.slices), 'at least 1', ''))
  if options.head_cpus is not None and options.head_cpus < 1:
    got = str(options.head_cpus)
    problems.append(Problem('--head_cpus', got, 'at least 1', ''))
  if options.secret and not options.env:
    problems.append(Problem('--secret', 'a name without --env', '', ''))
  if problems:
    raise UserError(problems)
  options.secret = options.secret or f'{options.name}-env'
  _fill_in_sizes(options)
  return options


def _fill_in_sizes(options: types.SimpleNamespace) -> None:
  """Sets the topology and the memory sizes that the flags leave open."""
  sizes = options.head_memory, options.worker_memory, options.head_cpus
  if options.topology and all(sizes):
    return
  head_gib, worker_gib = _HEAD_GIB, _WORKER_GIB
  most = max(options.slices, options.slices_max)
  settings = [f'--config.islands={most}', *options.settings]
  try:
    config = sizing.load(options.config, settings)
    if topologies.tpu(config.mesh.topology):
      options.topology = options.topology or config.mesh.topology
    host = hardware.of_topology(options.topology or _TOPOLOGY)
    plan = sizing.plan_on(config, settings, host)
    needs = sizing.needs(plan)
    head_gib = max(head_gib, needs.head_gib)
    worker_gib = max(worker_gib, needs.island_gib)
    options.head_cpus = options.head_cpus or needs.head_cores
    sizing.check_fit(plan, host)
  except UserError as e:  # The config may exist only in the image.
    if not (options.topology and all(sizes[:2])):
      print(  # noqa: T201
        f'warning: the run may not fit its pods: {e}\nUnless --head_memory and '
        f'--worker_memory are given, they get {head_gib}Gi and {worker_gib}Gi.',
        file=sys.stderr,
      )
  options.topology = options.topology or _TOPOLOGY
  options.head_memory = options.head_memory or f'{head_gib}Gi'
  options.worker_memory = options.worker_memory or f'{worker_gib}Gi'


def manifest(options: types.SimpleNamespace) -> dict[str, Any]:
  """A RayJob: a cluster that lives as long as the run."""
  most = max(options.slices, options.slices_max)
  return {
    'apiVersion': 'ray.io/v1',
    'kind': 'RayJob',
    'metadata': {'name': options.name},
    'spec': {
      'entrypoint': _entrypoint(options, most),
      'shutdownAfterJobFinishes': True,
      # A new cluster takes the run up where its folder says.
      'backoffLimit': 3,
      'rayClusterSpec': {
        'rayVersion': options.ray_version,
        'enableInTreeAutoscaling': True,
        'headGroupSpec': {
          'rayStartParams': {'dashboard-host': '0.0.0.0'},
          'template': _pod(
            options,
            'head',
            {
              'cpu': str(options.head_cpus or sizing.HEAD_CORES),
              'memory': options.head_memory,
            },
          ),
        },
        'workerGroupSpecs': [_slices(options, most)],
      },
    },
  }


def _entrypoint(options: types.SimpleNamespace, most: int) -> str:
  hosts = topologies.find(options.topology).hosts
  return ' '.join(
    [
      'python -m diloco_jax train',
      shlex.quote(f'--config={options.config}'),
      shlex.quote(f'--workdir={RUNS}/{options.name}'),
      f'--config.islands={options.slices}',
      f'--config.sync.islands_max={most}',
      f'--config.mesh.topology={options.topology}',
      f'--config.mesh.processes={hosts}',
      '--config.launch.runtime=ray',
      '--config.launch.ray_address=auto',
      '--config.launch.ray_wait_s=3600',  # slices may be queued for
      *map(shlex.quote, options.settings),
    ]
  )


def _slices(options: types.SimpleNamespace, most: int) -> dict[str, Any]:
  topology = topologies.find(options.topology)
  kind, _, size = topology.name.partition(':')
  chips = str(topology.chips // topology.hosts)
  memory = options.worker_memory
  resources = {'cpu': '8', 'memory': memory, 'google.com/tpu': chips}
  pod = _pod(options, 'island', resources)
  pod['spec']['nodeSelector'] = {
    'cloud.google.com/gke-tpu-accelerator': ACCELERATORS[kind],
    'cloud.google.com/gke-tpu-topology': size,
  }
  return {
    'groupName': 'slices',
    # The operator submits the job only once all replicas are ready. The run then
    # asks the autoscaler for the other slices.
    'replicas': 1,
    'minReplicas': 1,
    'maxReplicas': most,
    'numOfHosts': topology.hosts,  # that come and go together
    'rayStartParams': {},
    'template': pod,
  }


def _pod(
  options: types.SimpleNamespace, name: str, resources: dict[str, str]
) -> dict[str, Any]:
  container = {
    'name': name,
    'image': options.image,
    'resources': {'requests': dict(resources), 'limits': dict(resources)},
    'volumeMounts': [{'name': 'runs', 'mountPath': RUNS}],
  }
  if names := options.env:
    container['env'] = [
      {
        'name': x,
        'valueFrom': {'secretKeyRef': {'name': options.secret, 'key': x}},
      }
      for x in names
    ]
  claim = {'claimName': options.claim}
  volume = {'name': 'runs', 'persistentVolumeClaim': claim}
  return {'spec': {'containers': [container], 'volumes': [volume]}}


def render(options: types.SimpleNamespace) -> str:
  """The manifest as YAML."""
  return yaml.safe_dump(manifest(options), sort_keys=False, width=1000)


def _advice(options: types.SimpleNamespace) -> Iterator[str]:
  """Yields what the pods need besides the manifest."""
  values = sizing.values(options.config, options.settings)
  # Only warnings, because a cluster may give its pods credentials of its own.
  yield from (f'warning: {x}' for x in credentials.missing(values, options.env))
  if options.env:
    keys = (f'--from-file={x}=<(printf %s "${x}")' for x in options.env)
    yield 'The pods start once this Secret exists:'
    yield (
      f'  kubectl create secret generic {shlex.quote(options.secret)} '
      + ' '.join(keys)
    )


def main(words: Sequence[str] | None = None) -> int:
  """Carries out a command line; returns the exit code."""
  try:
    options = parse(words)
    print(render(options), end='')  # noqa: T201
    sys.stderr.writelines(f'{x}\n' for x in _advice(options))
  except UserError as e:
    print(e, file=sys.stderr)  # noqa: T201
    return UserError.EXIT_CODE
  return 0


if __name__ == '__main__':
  os.environ['JAX_PLATFORMS'] = 'cpu'  # Planning needs no accelerator.
  sys.exit(main())
