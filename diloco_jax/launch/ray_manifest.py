r"""A KubeRay manifest for TPU slices on GKE; it runs nothing.

Example:
  python -m diloco_jax.launch.ray_manifest --topology=v5e:4x4 --slices=4 \
    --image=IMAGE | kubectl apply -f -
"""

import argparse
from collections.abc import Iterator, Sequence
import os
import shlex
import sys
from typing import Any

import yaml

from diloco_jax.cluster import credentials
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.launch.cloud.flags import check_settings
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


def parse(words: Sequence[str] | None = None) -> argparse.Namespace:
  """The command line. Raises UserError."""
  parser = argparse.ArgumentParser(
    prog='python -m diloco_jax.launch.ray_manifest',
    description='A RayJob whose islands are TPU slices, as YAML.',
  )
  add = parser.add_argument
  add('--image', required=True, help='with diloco_jax, jax[tpu], ray[default]')
  add(
    '--config',
    default='experiments/configs/lm_1b.py',
    help='the name of a built-in config, or a file in the image or under '
    f'{RUNS}, with your own modules beside it',
  )
  add('--name', default='diloco', help='of the job, and of its run folder')
  add(
    '--topology', help=f'of each slice; default: mesh.topology or {_TOPOLOGY}'
  )
  add('--slices', type=int, default=4, help='islands of the configuration')
  add('--slices_max', type=int, default=0, help='taken where there are more')
  add('--claim', default='runs', help='a ReadWriteMany PersistentVolumeClaim')
  add('--ray_version', default='2.61.0', help='that of the image')
  add(
    '--head_memory', help='for the syncer and evaluator; default: from `plan`'
  )
  add('--head_cpus', type=int, help='for the same; default: from `plan`')
  add('--worker_memory', help='for each host of a slice; default: from `plan`')
  add(
    '--env', action='append', default=[], metavar='NAME',
    help='a variable that every pod reads from the Secret; can be repeated',
  )  # fmt: skip
  add('--secret', help='that holds the variables of --env; default: NAME-env')
  options, options.settings = parser.parse_known_args(words)
  check_settings(parser, options.settings)
  problems = []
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


def _fill_in_sizes(options: argparse.Namespace) -> None:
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


def manifest(options: argparse.Namespace) -> dict[str, Any]:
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
              'cpu': str(getattr(options, 'head_cpus', 0) or sizing.HEAD_CORES),
              'memory': options.head_memory,
            },
          ),
        },
        'workerGroupSpecs': [_slices(options, most)],
      },
    },
  }


def _entrypoint(options: argparse.Namespace, most: int) -> str:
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


def _slices(options: argparse.Namespace, most: int) -> dict[str, Any]:
  topology = topologies.find(options.topology)
  kind, _, size = topology.name.partition(':')
  chips = str(topology.chips // topology.hosts)
  memory = getattr(options, 'worker_memory', f'{_WORKER_GIB}Gi')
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
  options: argparse.Namespace, name: str, resources: dict[str, str]
) -> dict[str, Any]:
  container = {
    'name': name,
    'image': options.image,
    'resources': {'requests': dict(resources), 'limits': dict(resources)},
    'volumeMounts': [{'name': 'runs', 'mountPath': RUNS}],
  }
  if names := getattr(options, 'env', ()):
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


def render(options: argparse.Namespace) -> str:
  """The manifest as YAML."""
  return yaml.safe_dump(manifest(options), sort_keys=False, width=1000)


def _advice(options: argparse.Namespace) -> Iterator[str]:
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
