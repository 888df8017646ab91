"""Parses and checks the flags of the TPU launcher."""

from collections.abc import Iterator, Sequence
import math
import re
import types

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import credentials
from diloco_jax.host import own_flags
from diloco_jax.host.fs import locations
from diloco_jax.launch.cloud.flags import is_builtin

PROGRAM = 'python -m diloco_jax.launch.tpu_vm'

# These values become parts of host names and labels.
_NAMES = {
  'name': r'[a-z][-a-z0-9]{0,49}',
  'zone': r'[a-z][-a-z0-9]*(,[a-z][-a-z0-9]*)*',
  'project': r'([-a-z0-9.]+:)?[a-z][-a-z0-9]*',
}
_RANGES = {
  'slices': (1, math.inf),
  'port': (1, 65535),
  'look_every_s': (0, 86_400),
  'stall_s': (0, math.inf),
  'disk_gb': (10, math.inf),
  'flex_start_hours': (1, 7 * 24),
}


ACCELERATOR_TYPE = 'v5litepod-8'  # For a config without mesh.topology.
MACHINE_TYPE = 'n2-standard-8'  # For a run that cannot be planned.

_FLAGS: tuple[own_flags.Declaration, ...] = (
  ('config', str, 'A file or the name of a built-in config.'),
  ('project', str, 'The ID of the Google Cloud project.'),
  (
    'zone',
    str,
    'Zones to try, separated by commas. The syncer is in the first.',
  ),
  ('name', 'diloco', 'The machines are NAME-syncer, NAME-0, NAME-1, ...'),
  (
    'workdir',
    str,
    'A gs:// URL for the run directory, which then outlives VMs.',
  ),
  ('slices', 4, 'The number of islands.'),
  ('accelerator_type', str, 'Default: that of mesh.topology, or v5litepod-8.'),
  ('version', str, 'The image of the slices. Default: the one for their type.'),
  ('machine_type', str, "The syncer's machine type. Default: from `plan`."),
  ('disk_gb', int, "The size of the syncer's disk. Default: from `plan`."),
  ('port', 8476, "The syncer's port."),
  ('network', str, 'The VPC network of all machines.'),
  ('subnetwork', str, 'Its subnetwork, which must exist in every region.'),
  ('service_account', str, 'The service account of all machines.'),
  ('noevaluator', False, "Run no evaluator on the syncer's machine."),
  (
    'copy',
    [],
    'A file or folder to copy to every machine, where the config finds it by its last name.',
  ),
  ('package', [], 'A package that your code needs, such as einops.'),
  ('env', [], credentials.HELP),
  ('look_every_s', 60.0, 'Seconds between checks of the machines.'),
  (
    'stall_s',
    1800.0,
    'Restart an island, or show the logs, after this long without progress.',
  ),
  ('auto_delete', False, 'Delete each slice as soon as it has no more work.'),
  (
    'delete',
    str,
    "Start nothing, and delete the `slices` of --name, or `all`, which includes the syncer's machine and the results on its disk.",
  ),
  ('dry_run', False, 'Print the commands instead of running them.'),
  ('queued', False, 'Request the slices as queued resources.'),
  ('spot', False, 'Use spot slices, which are cheaper and can be preempted.'),
  (
    'flex_start_hours',
    int,
    'Queue for flex-start slices, each of which lasts this many hours.',
  ),
  ('reservation', str, 'Queue for slices of the reservation with this name.'),
  (
    'reservation_bound',
    False,
    'Needed if the reservation was made in calendar mode.',
  ),
)


def needs_alpha(options: types.SimpleNamespace) -> bool:
  """Returns whether only `gcloud alpha` can request the slices, in a queue."""
  return bool(options.flex_start_hours or options.reservation)


def parse(words: Sequence[str] | None = None) -> types.SimpleNamespace:
  """Returns the flags; those that the plan decides are None. Raises UserError."""
  usage = (
    f'{PROGRAM} trains on Cloud TPU VMs. Add settings as --config.KEY=VALUE.'
  )
  options = own_flags.parse(_FLAGS, words, usage)
  if problems := list(_problems(options)):
    raise UserError(problems)
  credentials.check(options.env, are_set=False)
  if options.config:
    is_builtin(options.config)
  if options.workdir:
    options.workdir = locations.url_of(options.workdir)
  options.queued = options.queued or needs_alpha(options)
  return options


def _problems(options: types.SimpleNamespace) -> Iterator[Problem]:
  if not (options.config or options.delete):
    yield Problem('--config', 'nothing', 'a file or a built-in config', '')
  if options.delete not in (None, 'slices', 'all'):
    yield Problem('--delete', options.delete, 'slices or all', '')
  kinds = [
    x
    for x in ('spot', 'flex_start_hours', 'reservation')
    if getattr(options, x)
  ]
  if len(kinds) > 1:
    yield Problem(
      ', '.join(f'--{x}' for x in kinds), 'all of these', 'one of them', ''
    )
  for flag, pattern in _NAMES.items():
    value = getattr(options, flag)
    if not re.fullmatch(pattern, value or ''):
      expected = 'a short name of lowercase letters, digits and hyphens'
      yield Problem(f'--{flag}', value or 'nothing', expected, '')
  for flag, (low, high) in _RANGES.items():
    value = getattr(options, flag)
    if value is not None and not low <= value <= high:
      expected = f'at least {low}' if high == math.inf else f'{low} to {high}'
      yield Problem(f'--{flag}', str(value), expected, '')
  if not options.reservation and (
    options.reservation_bound or options.reservation is not None
  ):
    yield Problem('--reservation', 'nothing', 'the name of a reservation', '')
  if options.workdir and not options.workdir.startswith(('gs://', 'gcs://')):
    fix = "omit it to keep the run on the syncer's disk"
    yield Problem('--workdir', options.workdir, 'gs://BUCKET/FOLDER', fix)
