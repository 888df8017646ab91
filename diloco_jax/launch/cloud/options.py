"""Parses and checks the flags of the TPU launcher."""

import argparse
from collections.abc import Iterator, Sequence
import math
import re

from diloco_jax.cluster import credentials
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.fs import locations
from diloco_jax.launch.cloud.flags import check_settings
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


class _Derived(str):
  """The default of a flag that the config or the plan may replace."""


ACCELERATOR_TYPE = _Derived(
  'v5litepod-8'
)  # For a config without mesh.topology.
MACHINE_TYPE = _Derived('n2-standard-8')  # For a run that cannot be planned.
_DERIVED = {
  'accelerator_type': ACCELERATOR_TYPE,
  'machine_type': MACHINE_TYPE,
  'version': _Derived('v2-alpha-tpuv5-lite'),
}


def _parser() -> argparse.ArgumentParser:
  parser = argparse.ArgumentParser(
    prog=PROGRAM,
    description='Trains on Cloud TPU VMs. Add settings as --config.KEY=VALUE.',
  )
  _add_flags(parser)
  _add_capacity_flags(parser)
  return parser


def _add_flags(parser: argparse.ArgumentParser) -> None:
  def add(
    name: str, text: str, default: object = None, kind: type = str
  ) -> None:
    if default is not None:
      text += ' Default: %(default)s.'
    parser.add_argument(name, type=kind, default=default, help=text)

  def switch(name: str, text: str) -> None:
    parser.add_argument(name, action='store_true', help=text)

  def repeated(name: str, metavar: str, text: str) -> None:
    parser.add_argument(
      name, action='append', default=[], metavar=metavar, help=text
    )

  add('--config', 'A file or the name of a built-in config.')
  add('--project', 'The ID of the Google Cloud project.')
  add(
    '--zone', 'Zones to try, separated by commas. The syncer is in the first.'
  )
  add('--name', 'The machines are NAME-syncer, NAME-0, NAME-1, ...', 'diloco')
  add(
    '--workdir', 'A gs:// URL for the run directory, which then outlives VMs.'
  )
  add('--slices', 'The number of islands.', 4, int)
  add('--accelerator_type', 'Default: that of mesh.topology, or v5litepod-8.')
  add('--version', 'The image of the slices. Default: the one for their type.')
  add('--machine_type', "The syncer's machine type. Default: from `plan`.")
  add(
    '--disk_gb',
    "The size of the syncer's disk. Default: from `plan`.",
    None,
    int,
  )
  add('--port', "The syncer's port.", 8476, int)
  add('--network', 'The VPC network of all machines.')
  add('--subnetwork', 'Its subnetwork, which must exist in every region.')
  add('--service_account', 'The service account of all machines.')
  switch('--noevaluator', "Run no evaluator on the syncer's machine.")
  repeated(
    '--copy', 'PATH',
    'A file or folder to copy to every machine, where the config finds it by '
    'its last name. Can be repeated.',
  )  # fmt: skip
  repeated(
    '--package', 'REQUIREMENT',
    'A package that your code needs, such as einops. Can be repeated.',
  )  # fmt: skip
  repeated('--env', 'NAME', credentials.HELP)
  add('--look_every_s', 'Seconds between checks of the machines.', 60.0, float)
  add(
    '--stall_s',
    'Restart an island, or show the logs, after this long without progress.',
    1800.0,
    float,
  )
  switch('--auto_delete', 'Delete each slice as soon as it has no more work.')
  parser.add_argument(
    '--delete',
    choices=('slices', 'all'),
    help='Start nothing, and delete what the launcher created for --name. '
    "`all` includes the syncer's machine and the results on its disk.",
  )
  switch('--dry_run', 'Print the commands instead of running them.')


def _add_capacity_flags(parser: argparse.ArgumentParser) -> None:
  parser.add_argument(
    '--queued',
    action='store_true',
    help='Request the slices as queued resources.',
  )
  choice = parser.add_mutually_exclusive_group()
  choice.add_argument(
    '--spot',
    action='store_true',
    help='Use spot slices, which are cheaper and can be preempted.',
  )
  choice.add_argument(
    '--flex_start_hours',
    type=int,
    help='Queue for flex-start slices, each of which lasts this many hours.',
  )
  choice.add_argument(
    '--reservation', help='Queue for slices of the reservation with this name.'
  )
  parser.add_argument(
    '--reservation_bound',
    action='store_true',
    help='Needed if the reservation was made in calendar mode.',
  )


def needs_alpha(options: argparse.Namespace) -> bool:
  """Returns whether only `gcloud alpha` can request the slices, in a queue."""
  return bool(options.flex_start_hours or options.reservation)


def parse(words: Sequence[str] | None = None) -> argparse.Namespace:
  """Returns the flags, or exits with code 2 if they are invalid."""
  parser = _parser()
  options, settings = parser.parse_known_args(
    words, argparse.Namespace(**_DERIVED)
  )
  options.settings = settings
  check_settings(parser, settings)
  try:
    if problems := list(_problems(options)):
      raise UserError(problems)
    credentials.check(options.env, are_set=False)
    if options.config:
      is_builtin(options.config)
    if options.workdir:
      options.workdir = locations.url_of(options.workdir)
  except UserError as e:
    parser.error(str(e))
  return options


def with_defaults(options: argparse.Namespace) -> argparse.Namespace:
  """Returns a copy of `options` with every flag; derived ones are None."""
  defaults = vars(_parser().parse_args([], argparse.Namespace(settings=[])))
  values = defaults | vars(options)
  values |= {k: None for k, x in values.items() if isinstance(x, _Derived)}
  complete = argparse.Namespace(**values)
  complete.queued = complete.queued or needs_alpha(complete)
  return complete


def _problems(options: argparse.Namespace) -> Iterator[Problem]:
  if not (options.config or options.delete):
    yield Problem('--config', 'nothing', 'a file or a built-in config', '')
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
