"""A stand-in for gcloud, whose hosts are folders below $CLOUD.

It accepts the part of gcloud's commands and flags that the launcher needs, and
rejects the rest. `ssh` runs its command here with the tools in host_tools/.
"""

import contextlib
import fcntl
import json
import os
import pathlib
import shutil
import signal
import subprocess
import sys

TOOLS = pathlib.Path(__file__).parent / 'host_tools'
INSTANCE, NODE, REQUEST = 'instances', 'tpu-vm', 'queued-resources'
_SHARED = 'labels network service-account'
_SLICE = f'accelerator-type! spot subnetwork {_SHARED}'
# The flags of each command, besides --project and --quiet. `!` is required.
FLAGS = {
  'instances list': 'zones! format!',
  'regions describe': 'format!',
  'instances describe': 'format',
  'instances create': 'machine-type image-family image-project boot-disk-size '
  f'boot-disk-type scopes subnet {_SHARED}',
  'instances start': '',
  'instances delete': 'quiet!',
  'ssh': 'command! ssh-flag',
  'scp': 'recurse scp-flag',
  'tpus tpu-vm list': 'format!',
  'tpus tpu-vm create': f'version! {_SLICE}',
  'tpus tpu-vm delete': 'quiet!',
  'tpus tpu-vm ssh': 'command! ssh-flag worker',
  'tpus tpu-vm scp': 'recurse scp-flag worker',
  'tpus queued-resources list': 'format!',
  'tpus queued-resources create': 'node-id! runtime-version! '
  f'valid-until-duration {_SLICE}',
  'tpus queued-resources delete': 'quiet! force',
}
# The commands of `gcloud alpha`.
ALPHA_FLAGS = {
  'tpus queued-resources list': 'format!',
  'tpus queued-resources create': 'provisioning-model max-run-duration '
  f'reservation {FLAGS["tpus queued-resources create"]}',
}
PARTIAL_ERROR = 'CLOUDSDK_COMPUTE_ALLOW_PARTIAL_ERROR'
HOSTS = {'v5litepod-8': 1, 'v5litepod-16': 4, 'v5p-8': 1, 'v5p-16': 2}


class GcloudError(Exception):
  pass


def parse(words):
  """Returns the command, its positional arguments and its flags."""
  plain = [x for x in words if not x.startswith('--')]
  flags = dict(x[2:].partition('=')[::2] for x in words if x.startswith('--'))
  track, known = (
    (['alpha'], ALPHA_FLAGS) if plain[0] == 'alpha' else ([], FLAGS)
  )
  for command in known:
    prefix = [*track, 'compute', *command.split()]
    if plain[: len(prefix)] == prefix:
      break
  else:
    raise AssertionError(f'invalid choice: {plain}')
  zone = [] if command in ('instances list', 'regions describe') else ['zone!']
  names = [*known[command].split(), *zone, 'project!', 'quiet']
  unknown = flags.keys() - {x.rstrip('!') for x in names}
  missing = {x[:-1] for x in names if x.endswith('!')} - flags.keys()
  assert not unknown, f'unrecognized arguments: {unknown}'
  assert not missing, f'must be specified: {missing}'
  return command, plain[len(prefix) :], flags


def _try_to_lock(file):
  try:
    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
  except BlockingIOError:
    return False
  return True


class Cloud:
  """The resources of one project, as files below `root`."""

  def __init__(self, root):
    self.root = pathlib.Path(root)

  def _path(self, kind, zone, name):
    return self.root / kind / zone / f'{name}.json'

  def get(self, kind, zone, name):
    try:
      return json.loads(self._path(kind, zone, name).read_text())
    except FileNotFoundError:
      return None

  def put(self, kind, zone, name, **fields):
    path = self._path(kind, zone, name)
    path.parent.mkdir(parents=True, exist_ok=True)
    full = f'projects/p/locations/{zone}/{kind}/{name}'
    row = self.get(kind, zone, name) or {
      'name': name if kind == INSTANCE else full
    }
    path.with_suffix('.new').write_text(json.dumps(row | fields))
    path.with_suffix('.new').replace(path)

  def names(self):
    """Returns KIND/ZONE/NAME of every resource."""
    found = self.root.glob('*/*/*.json')
    return {str(x.relative_to(self.root).with_suffix('')) for x in found}

  def home(self, name, worker=0):
    return self.root / 'hosts' / name / str(worker)

  def homes(self, name):
    return sorted((self.root / 'hosts' / name).glob('*'))

  def add_slice(self, zone, name, accelerator_type='v5litepod-8', labels=None):
    for worker in range(HOSTS[accelerator_type]):
      self.home(name, worker).mkdir(parents=True)
    fields = {'acceleratorType': accelerator_type, 'labels': labels or {}}
    self.put(NODE, zone, name, state='READY', **fields)

  def grant(self, zone, name):
    """Allocates the slice of a queued resource."""
    node = self.get(REQUEST, zone, name)['tpu']['nodeSpec'][0]['node']
    self.add_slice(zone, name, node['acceleratorType'], node['labels'])
    self.put(REQUEST, zone, name, state={'state': 'ACTIVE'})

  def power_off(self, name):
    """Kills the services of a machine, and forgets them as a reboot does."""
    for unit in (self.root / 'hosts' / name).glob('*/.units/*/'):
      with (unit / 'lock').open() as lock:
        while not _try_to_lock(lock):  # So the group is still the service's.
          with contextlib.suppress(ProcessLookupError):
            os.killpg(int((unit / 'group').read_text()), signal.SIGKILL)
          os.sched_yield()
      shutil.rmtree(unit)

  def remove(self, kind, zone, name):
    self._path(kind, zone, name).unlink(missing_ok=True)
    if kind == REQUEST:
      self.remove(NODE, zone, name)
    self.power_off(name)
    shutil.rmtree(self.root / 'hosts' / name, ignore_errors=True)

  def _addresses(self):
    """Returns the quota of external addresses, which the file `quota` sets."""
    path = self.root / 'quota'
    return {
      'metric': 'IN_USE_ADDRESSES',
      'limit': float(path.read_text()) if path.exists() else 64.0,
      'usage': float(len(list(self.root.glob('hosts/*/*')))),
    }

  def run(self, words, environment=os.environ):
    """Returns what a gcloud command prints. Raises GcloudError."""
    command, plain, flags = parse(words)
    if words[0] == 'alpha' and (self.root / 'no_alpha').exists():
      raise GcloudError('This command group is not installed.')
    if command == 'regions describe':
      return json.dumps({'quotas': [{'metric': 'CPUS'}, self._addresses()]})
    if command.startswith(INSTANCE) and (self.root / 'outage').exists():
      is_lenient = environment.get(PARTIAL_ERROR) != 'false'
      if command == 'instances list' and is_lenient:
        return '[]'  # The real command only warns.
      raise GcloudError('Could not fetch resource: - Internal error. 503')
    kind, verb = [INSTANCE, *command.split()][-2:]
    zone = flags.get('zone') or flags['zones']
    if verb == 'list':
      assert flags['format'] == 'json'
      names = (x.stem for x in (self.root / kind / zone).glob('*.json'))
      return json.dumps([y for x in names if (y := self.get(kind, zone, x))])
    if verb == 'scp':
      return self._scp(kind, zone, plain, flags)
    (name,) = plain
    if verb == 'create':
      return self._create(kind, zone, name, flags)
    if self.get(kind, zone, name) is None:
      path = f'projects/p/zones/{zone}/{kind}/{name}'
      raise GcloudError(f"The resource '{path}' was not found")
    if verb == 'describe':
      return json.dumps(self.get(kind, zone, name))
    if verb == 'ssh':
      homes = self._reachable(kind, zone, name, flags)
      return self._ssh(homes, flags['command'])
    if verb == 'start':
      self.put(kind, zone, name, status='RUNNING')
    if verb == 'delete':
      is_queued = self.get(REQUEST, zone, name) and self.get(NODE, zone, name)
      if is_queued and 'force' not in flags:
        raise GcloudError('delete its queued resource with --force')
      self.remove(kind, zone, name)
    return ''

  def _create(self, kind, zone, name, flags):
    labels = dict([flags['labels'].split('=')])
    if self.get(kind, zone, name):
      raise GcloudError(f'ALREADY_EXISTS: {name}')
    if kind == INSTANCE:
      self.home(name).mkdir(parents=True)
      (self.home(name) / '.booting').touch()
      self.put(kind, zone, name, status='RUNNING', labels=labels)
    elif kind == REQUEST:
      node = {'acceleratorType': flags['accelerator-type'], 'labels': labels}
      tpu = {'nodeSpec': [{'nodeId': flags['node-id'], 'node': node}]}
      state = {'state': 'WAITING_FOR_RESOURCES'}
      self.put(kind, zone, name, tpu=tpu, state=state)
    elif zone.startswith('noquota'):
      raise GcloudError(
        "RESOURCE_EXHAUSTED: Quota limit 'TPUV5sLitepodPerProjectPerZoneFor"
        f"TPUAPI' has been exceeded. Limit: 0 in zone {zone}."
      )
    elif zone.startswith('full'):
      raise GcloudError(f'There is no more capacity in the zone "{zone}"')
    else:
      self.add_slice(zone, name, flags['accelerator-type'], labels)
    return ''

  def _reachable(self, kind, zone, name, flags):
    row, homes = self.get(kind, zone, name) or {}, self.homes(name)
    if row.get('state', row.get('status')) not in ('READY', 'RUNNING'):
      raise GcloudError(f'{name} is not running')
    if row.get('health') == 'TIMEOUT':
      raise GcloudError('Connection timed out')
    if (self.home(name) / '.booting').exists():  # The first attempt fails.
      (self.home(name) / '.booting').unlink()
      raise GcloudError('Connection refused')
    return homes if flags.get('worker') == 'all' else homes[:1]

  def _ssh(self, homes, command):
    output, codes = 'A login script prints this.\n', []
    for home in homes:
      own = {'HOME': str(home), 'CLOUD': str(self.root), 'JAX_PLATFORMS': 'cpu'}
      own['PATH'] = f'{TOOLS}:{os.defpath}'
      # As with SSH, a host does not see the user's secrets.
      kept = {k: x for k, x in os.environ.items() if not k.endswith('TOKEN')}
      done = subprocess.run(
        ['bash', '-c', command], cwd=home, env=kept | own, text=True,
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, check=False,
      )  # fmt: skip
      output += done.stdout
      codes.append(done.returncode)
    if any(codes):
      raise GcloudError(f'exit status {codes}: {output}')
    return output

  def _scp(self, kind, zone, plain, flags):
    *sources, target = plain
    if target.endswith(':'):
      homes = self._reachable(kind, zone, target[:-1], flags)
      pairs = [(x, home) for x in sources for home in homes]
    else:
      name, _, path = sources[0].partition(':')
      pairs = [
        (x / path, target) for x in self._reachable(kind, zone, name, {})
      ]
    for pair in pairs:
      copy = ['cp', *(['-R'] if 'recurse' in flags else []), *pair]
      if subprocess.run(copy, check=False).returncode:
        raise GcloudError(f'scp failed: {pair}')
    return ''


if __name__ == '__main__':
  try:
    print(Cloud(os.environ['CLOUD']).run(sys.argv[1:]), end='')
  except GcloudError as e:
    sys.exit(f'ERROR: (gcloud) {e}')
