"""Derives from the flags and the config which machines and files a run needs."""

from collections.abc import Iterator, Mapping
import copy
import dataclasses
import math
import pathlib
import re
import types

from diloco_jax.config import schema
from diloco_jax.config import tasks
from diloco_jax.config import user_code
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import credentials
from diloco_jax.host import extensions
from diloco_jax.launch.cloud import preflight
from diloco_jax.launch.cloud import services
from diloco_jax.launch.cloud.flags import is_builtin
from diloco_jax.launch.cloud.options import ACCELERATOR_TYPE
from diloco_jax.launch.cloud.options import MACHINE_TYPE
from diloco_jax.planner import hardware
from diloco_jax.planner import sizing
from diloco_jax.training import topologies

DISK_GB = 200  # The least, because a disk's throughput grows with its size.
# What the launcher itself keeps in the home directory of a machine.
_RESERVED = ('config.py', 'env', 'island', 'run', 'token', services.SECRETS)
# The extra that a setting needs if its value contains the key.
_EXTRAS = {'gs://': 'gcs', 's3://': 's3', 'hf:': 'hf', 'tfds:': 'tfds'}
# Compute Engine's name for a TPU host, without the optional suffix `-tpu`.
_TPU_MACHINE = re.compile(r'(ct\d|tpu\d)\w*-[a-z]+-\d+t')
# The accelerator types that have the chips of one such host.
_ACCELERATOR_TYPES = {
  'ct4p-hightpu-4t': 'v4-8',
  'ct5p-hightpu-4t': 'v5p-8',
  **{f'ct5lp-hightpu-{x}t': f'v5litepod-{x}' for x in (1, 4, 8)},
  **{f'ct6e-standard-{x}t': f'v6e-{x}' for x in (1, 4, 8)},
}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Job:
  """A run on TPU VMs, with everything decided that the flags leave open."""

  options: types.SimpleNamespace
  slice: hardware.Slice
  shards: int
  extras: tuple[str, ...]
  modules: tuple[str, ...]  # The user's files and packages.
  code_flags: tuple[str, ...]  # The import paths that islands must repeat.
  # The settings. Overrides are left as text.
  values: Mapping[str, object]
  machine_type: str = MACHINE_TYPE
  disk_gb: int = DISK_GB
  islands_save: bool = True  # Whether islands have room for checkpoints.
  warnings: tuple[str, ...] = ()
  problems: tuple[Problem, ...] = ()  # Reasons to create no machine.

  def is_off(self, path: str) -> bool:
    return str(self.values.get(path)).lower() in ('false', '0')

  @property
  def limits_restarts(self) -> bool:
    """Whether the user has asked that a failing island is given up."""
    is_off = self.is_off('launch.restart.enabled')
    # A flag's value is text, so it counts even if it equals the default.
    unlimited = None, 0, '0', schema.RestartOptions().tries_max
    return is_off or self.values.get(schema.TRIES_PATH) not in unlimited


def make(options: types.SimpleNamespace, *, measure: bool = False) -> Job:
  """Loads and plans the run; `measure` also lists a corpus in a bucket.

  Raises:
    UserError: The user's code cannot be loaded, or a module's name is taken.
  """
  options = copy.copy(options)
  values = sizing.values(options.config, options.settings)
  paths = {
    setting: str(values[setting])
    for setting in extensions.PARAMETERS
    if extensions.is_path(values.get(setting))
  }
  for_islands = {
    k: x
    for k, x in paths.items()
    if k in (*user_code.ISLAND_SETTINGS, user_code.CALLBACK)
  }
  shards = str(values.get('sync.shards', 1))
  job = Job(
    options=options,
    slice=_slice(options, values.get('mesh.topology')),
    shards=int(shards) if shards.isdecimal() else 1,
    extras=tuple(sorted({'text', *_extras(options, values)})),
    modules=_own_modules(options.config, paths),
    code_flags=tuple(user_code.flags(for_islands)),
    values=values,
    problems=(
      *_type_problems(options),
      *_copy_problems(options),
      *credentials.missing(values, options.env),
    ),
  )
  job = _sized(job, measure)
  return dataclasses.replace(
    job,
    machine_type=options.machine_type or job.machine_type,
    disk_gb=options.disk_gb or job.disk_gb,
  )


def copied_files(path: str) -> list[pathlib.Path]:
  """Returns the files that --copy=PATH stands for, without Python's caches."""
  root = pathlib.Path(path)
  found = (root, *sorted(root.rglob('*')))
  return [x for x in found if x.is_file() and '__pycache__' not in x.parts]


def _slice(options: types.SimpleNamespace, topology: object) -> hardware.Slice:
  name = options.accelerator_type
  if not name and topologies.tpu(str(topology)):
    name = hardware.of_topology(str(topology)).name
  if name and name.startswith('v5e-'):  # The console's name is not the API's.
    name = name.replace('v5e', 'v5litepod', 1)
  unknown = hardware.Slice(name, 'tpu-ubuntu2204-base', 1, 0, 0, 0)
  found = hardware.find(name or ACCELERATOR_TYPE) or unknown
  return found._replace(image=options.version or found.image)


def _extras(
  options: types.SimpleNamespace, values: Mapping[str, object]
) -> Iterator[str]:
  for value in (options.workdir, *values.values()):
    yield from (extra for key, extra in _EXTRAS.items() if key in str(value))
  if values.get('task') == tasks.IMAGE_CLASSIFICATION:
    yield 'vision'
  if values.get('metrics.wandb_project'):
    yield 'wandb'


def _own_modules(config: str, paths: dict[str, str]) -> tuple[str, ...]:
  """Returns the user's files and packages that the machines need."""
  if is_builtin(config) and not paths:
    return ()
  user_code.check_importable(paths)
  extensions.trust(*paths.values())
  user_code.load(paths)
  file = pathlib.Path(config.partition(':')[0]).resolve()
  modules = [
    x
    for x in extensions.own_modules(paths.values())
    if (x.name, x.resolve()) != ('config.py', file)
  ]
  got = 'a name that the launcher uses on the machines'
  if taken := [x for x in modules if x.name in _RESERVED]:
    raise UserError([Problem(str(x), got, '', 'rename it') for x in taken])
  return tuple(map(str, modules))


def _type_problems(options: types.SimpleNamespace) -> Iterator[Problem]:
  if (options.accelerator_type or '').lower().startswith(('tpu7', 'v7')):
    yield Problem(
      f'--accelerator_type={options.accelerator_type}',
      'a TPU7x, which the Cloud TPU API of `gcloud compute tpus` does not offer',
      'a TPU up to v6e',
      'create the machines with Compute Engine or GKE, and start'
      ' `diloco-jax syncer` and `diloco-jax island` on them',
    )
    return
  for flag in 'accelerator_type', 'machine_type':
    value = getattr(options, flag) or ''
    if found := _TPU_MACHINE.match(value.lower()):
      name = _ACCELERATOR_TYPES.get(found[0])
      instead = f'--accelerator_type={name}' if name else '--accelerator_type'
      yield Problem(
        f'--{flag}={value}',
        "a TPU's machine type in Compute Engine",
        "the syncer's machine, which has no TPU"
        if flag == 'machine_type'
        else 'an accelerator type of the Cloud TPU API, such as v6e-8',
        f'use {instead} instead, or create an instance as in docs/tpu_vm.md',
      )


def _copy_problems(options: types.SimpleNamespace) -> Iterator[Problem]:
  for path in map(pathlib.Path, options.copy):
    if not path.exists():
      yield Problem(f'--copy={path}', 'no such file or folder', '', '')
    elif path.name in _RESERVED:
      got = 'a name that the launcher uses on the machines'
      yield Problem(f'--copy={path}', got, '', 'rename it')


def _sized(job: Job, measure: bool) -> Job:
  """Returns the job with the sizes from its plan, or with a warning."""
  options = job.options
  if not job.slice.devices:
    text = f'{job.slice.name} is unknown; assuming one host and default sizes'
    return dataclasses.replace(job, warnings=(text,))
  settings = [f'--config.islands={options.slices}', *options.settings]
  try:
    config = sizing.load(options.config, settings)
    plan = sizing.plan_on(config, settings, job.slice)
    sizing.check_fit(plan, job.slice)
  except sizing.UnknownSizeError as e:  # The syncer will check the config.
    text = (
      f'{e}\nThe run cannot be planned here, so the syncer gets the default '
      'sizes, and modules that could not be imported are not copied.'
    )
    return dataclasses.replace(job, warnings=(text,))
  except UserError as e:
    fix = 'change the settings below, or --accelerator_type'
    unfit = Problem(f'the run does not fit {job.slice.name}', '', '', fix)
    return dataclasses.replace(
      job, problems=(*job.problems, unfit, *e.problems)
    )
  options.noevaluator |= not plan.evaluator  # An island evaluates instead.
  needs = sizing.needs(plan, evaluator=not options.noevaluator)
  data = config.get('data', {})
  tokens = (
    config.steps
    * options.slices
    * data.get('batch', 0)
    * data.get('sequence', 0)
  )
  remote = preflight.corpus(job.values, measure=measure)
  return _with_needs(job, needs, remote, 2 * tokens / sizing.GIB)


def _with_needs(
  job: Job, needs: sizing.Needs, remote: preflight.Corpus, run_gib: float
) -> Job:
  """`run_gib` is the size of all tokens that the run reads."""
  options, warnings, problems = job.options, [], list(job.problems)
  copied = sum(x.stat().st_size for y in options.copy for x in copied_files(y))
  remote_gib = remote.gib
  if remote.unmeasured:  # A corpus rarely has fewer tokens than the run reads.
    remote_gib = max(remote_gib, min(run_gib, hardware.SLICE_DISK_GIB))
    warnings.append(
      f'{"; ".join(remote.unmeasured)}. Every host tokenizes all of a raw '
      f'corpus onto its disk while it is billed, so {preflight.TOKENIZE}'
    )
  data_gib = math.ceil(2 * copied / sizing.GIB + remote_gib)  # With caches.
  if 2 * copied / sizing.GIB + remote.gib > hardware.SLICE_DISK_GIB:
    got = f'data that takes about {data_gib} GiB on every host'
    expected = (
      f'at most {hardware.SLICE_DISK_GIB} GiB, for the disk of a TPU VM'
    )
    problems.append(Problem('the corpus', got, expected, preflight.TOKENIZE))
  disk_gb = needs.head_disk_gib + data_gib
  machine = options.machine_type or hardware.machine_for(
    needs.head_gib, needs.head_cores
  )
  memory = f'the syncer and the evaluator need about {needs.head_gib} GiB'
  if machine is None:
    fix = f'{memory}; name a machine type with that much'
    problems.append(Problem('--machine_type', 'nothing', '', fix))
  elif hardware.MACHINES_GIB.get(machine, math.inf) < needs.head_gib:
    warnings.append(f'{memory}, which is more than {machine} has')
  if machine in hardware.MACHINES_GIB and (
    hardware.machine_cores(machine) < needs.head_cores
  ):
    warnings.append(
      f'the syncer needs {needs.head_cores} cores to keep up with room to spare, '
      f'which is more than {machine} has'
    )
  if options.disk_gb and options.disk_gb < disk_gb:
    warnings.append(f'the syncer needs about --disk_gb={disk_gb}')
  room_gib = max(0, hardware.SLICE_DISK_GIB - data_gib)
  islands_save = needs.island_disk_gib <= room_gib
  if not islands_save:
    warnings.append(
      f"an island's checkpoints need {needs.island_disk_gib} GiB and a TPU VM "
      f'has room for {room_gib}, so islands write no checkpoints and '
      "restart from the syncer's model; lower checkpoint.keep to save room"
    )
  return dataclasses.replace(
    job,
    machine_type=machine or MACHINE_TYPE,
    disk_gb=max(DISK_GB, disk_gb),
    islands_save=islands_save,
    warnings=tuple(warnings),
    problems=tuple(problems),
  )
