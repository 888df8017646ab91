"""Builds gcloud command lines, and finds and deletes the resources of a run."""

from collections.abc import Callable, Iterable
import dataclasses
import json
import math
import re
import shlex
import types
from typing import NamedTuple

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

Shell = Callable[[str], str]  # Runs a line. Raises UserError if it fails.

LABEL = 'diloco-jax-run'  # Its value is --name. Nothing else is ever deleted.
# The kinds of resources, as gcloud's command groups.
INSTANCE = 'instances'
NODE = 'tpus tpu-vm'
REQUEST = 'tpus queued-resources'
ADDRESSES = 'IN_USE_ADDRESSES'
# Without this, `instances list` prints an empty list after an HTTP error.
_STRICT = 'CLOUDSDK_COMPUTE_ALLOW_PARTIAL_ERROR=false'
_NOT_FOUND = re.compile(r"The resource '[^']*/instances/[^']*' was not found")
_LOCKED_OUT = re.compile(
  r'gcloud auth login|PERMISSION_DENIED|UNAUTHENTICATED|Required .* permission'
  r'|does not have permission'
)
# A limit on requests per minute reads "Quota exceeded for", and passes.
_REFUSED = re.compile(
  r"Quota (limit )?'[^']+' (has been )?(exceeded|exhausted)|reached \w+ limit"
  r'|INVALID_ARGUMENT'
  r'|NOT_FOUND|FAILED_PRECONDITION|BILLING_DISABLED|SERVICE_DISABLED'
  r'|unrecognized arguments|Invalid choice'  # From a gcloud that is too old.
)
# Ends a connection to a host that has vanished.
_KEEP_ALIVE = '-oServerAliveInterval=30'


class Resource(NamedTuple):
  """A machine, slice or queued resource that exists."""

  kind: str
  name: str
  zone: str
  state: str
  is_ours: bool  # Whether it has this run's label.
  accelerator_type: str = ''
  error: str = ''  # Why a queued resource has failed.
  is_unresponsive: bool = False  # By the TPU service's own health check.


def output_of(error: UserError) -> str:
  """Returns what a failed command has said, without its command line."""
  return ' '.join(x.got for x in error.problems)


def is_locked_out(text: str) -> bool:
  """Returns whether an error says that the user may not do this at all."""
  return bool(_LOCKED_OUT.search(text))


def is_permanent(text: str) -> bool:
  """Returns whether waiting cannot cure an error, unlike a lack of capacity."""
  return is_locked_out(text) or bool(_REFUSED.search(text))


def command(
  project: str, zone: str, group: str, *words: str, alpha: bool = False
) -> str:
  """Returns a `gcloud compute` line for one zone."""
  program = ['gcloud', *(['alpha'] if alpha else []), 'compute']
  place = [f'--project={project}', f'--zone={zone}']
  return shlex.join([*program, *group.split(), *words, *place])


@dataclasses.dataclass(frozen=True)
class Host:
  """The syncer's machine, or all hosts of a slice."""

  project: str
  zone: str
  name: str
  is_slice: bool

  def ssh(self, remote: str) -> str:
    """Returns the line that runs a shell command there."""
    return self._line('ssh', self.name, f'--command={remote}')

  def upload(self, paths: Iterable[str]) -> str:
    """Returns the line that copies files and folders to the home directory."""
    return self._line('scp', '--recurse', *map(_local, paths), f'{self.name}:')

  def download(self, remote: str, local: str) -> str:
    """Returns the line that copies a file or folder from there."""
    return self._line('scp', '--recurse', f'{self.name}:{remote}', local)

  def _line(self, verb: str, *words: str) -> str:
    flags = ['--quiet', f'--{verb}-flag={_KEEP_ALIVE}']
    if self.is_slice:
      verb, flags = f'{NODE} {verb}', [*flags, '--worker=all']
    return command(self.project, self.zone, verb, *words, *flags)


def _local(path: str) -> str:
  """Keeps scp from reading a path as a flag or as HOST:PATH."""
  is_ambiguous = path.startswith('-') or ':' in path
  return f'./{path}' if is_ambiguous and not path.startswith('/') else path


class Project:
  """The resources in the zones of a run."""

  def __init__(self, options: types.SimpleNamespace, shell: Shell):
    self._project: str = options.project
    self._name: str = options.name
    self._shell = shell
    self.zones: list[str] = list(dict.fromkeys(options.zone.split(',')))

  def listing(self, kind: str, zone: str) -> str:
    """Returns the line that prints all resources of a kind as JSON."""
    if kind != INSTANCE:
      return command(self._project, zone, f'{kind} list', '--format=json')
    flags = [f'--project={self._project}', f'--zones={zone}', '--format=json']
    return f'{_STRICT} gcloud compute {kind} list {shlex.join(flags)}'

  def all(self, kind: str, zone: str) -> list[Resource]:
    """Returns the resources of a kind, including those of other users."""
    rows = self._json(self.listing(kind, zone))
    return [self._resource(kind, zone, row) for row in _items(rows)]

  def _json(self, line: str) -> object:
    output = self._shell(line)
    try:
      return json.loads(output or '[]')
    except ValueError as e:
      raise UserError([Problem(line, output[:80], 'JSON', '')]) from e

  def free_addresses(self, region: str) -> float:
    """Returns how many more external addresses a region's quota allows."""
    words = 'regions', 'describe', region, f'--project={self._project}'
    found = self._json(f'gcloud compute {shlex.join(words)} --format=json')
    for quota in _items(_at(found, 'quotas')):
      if _at(quota, 'metric') == ADDRESSES:
        limit, usage = (
          float(str(_at(quota, x) or 0)) for x in ('limit', 'usage')
        )
        return limit - usage
    return math.inf

  def _resource(self, kind: str, zone: str, row: object) -> Resource:
    is_request = kind == REQUEST
    spec = _at(row, 'tpu', 'nodeSpec', 0, 'node') if is_request else row
    state = _at(row, 'status' if kind == INSTANCE else 'state')
    return Resource(
      kind=kind,
      name=str(_at(row, 'name')).rpartition('/')[2],
      zone=zone,
      state=str(_at(state, 'state') if is_request else state),
      is_ours=_at(spec, 'labels', LABEL) == self._name,
      accelerator_type=str(_at(spec, 'acceleratorType')),
      error=str(_at(state, 'failedData', 'error', 'message')),
      is_unresponsive=_at(row, 'health') == 'TIMEOUT',
    )

  def find(self, kind: str, zone: str, name: str) -> Resource | None:
    """Returns a resource. A machine's absence needs a second reply."""
    found = next((x for x in self.all(kind, zone) if x.name == name), None)
    if found is not None or kind != INSTANCE:
      return found
    line = command(
      self._project, zone, f'{kind} describe', name, '--format=json'
    )
    try:
      return self._resource(kind, zone, self._json(line))
    except UserError as e:
      if _NOT_FOUND.search(output_of(e)):
        return None
      raise

  def slices(self, zone: str) -> list[Resource]:
    """Returns the slices of a zone. A queued one is listed as its request."""
    requests = self.all(REQUEST, zone)
    queued = {x.name for x in requests}
    return requests + [x for x in self.all(NODE, zone) if x.name not in queued]

  def own_slices(self) -> list[Resource]:
    return [x for zone in self.zones for x in self.slices(zone) if x.is_ours]

  def deletion(self, kind: str, zone: str, name: str) -> str:
    """Returns the line that deletes a resource; a request takes its slice."""
    flags = ['--quiet', *(['--force'] if kind == REQUEST else [])]
    return command(self._project, zone, f'{kind} delete', name, *flags)

  def delete(self, resource: Resource) -> None:
    """Deletes a resource. Raises UserError if this run did not create it."""
    line = self.deletion(resource.kind, resource.zone, resource.name)
    if not resource.is_ours:
      got = (
        f'a {resource.state} resource without the label {LABEL}={self._name}'
      )
      raise UserError(
        [Problem(resource.name, got, '', f'to delete it: {line}')]
      )
    self._shell(line)


def _items(value: object) -> list[object]:
  return value if isinstance(value, list) else []


def _at(value: object, *keys: str | int) -> object:
  """Returns the value at a path in parsed JSON, or '' if there is none."""
  for key in keys:
    if isinstance(value, list):
      value = dict(enumerate(value))
    value = value.get(key, '') if isinstance(value, dict) else ''
  return value
