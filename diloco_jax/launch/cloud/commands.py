"""The shell lines that create, install and start the machines of a job."""

from collections.abc import Iterator
import hashlib
import os
import pathlib
import shlex
import zipfile

from diloco_jax.host.fs import locations
from diloco_jax.launch.cloud import gcloud
from diloco_jax.launch.cloud import job as job_lib
from diloco_jax.launch.cloud import options as options_lib
from diloco_jax.launch.cloud import services
from diloco_jax.launch.cloud.flags import is_builtin
from diloco_jax.run_dir import RunDir

BUILD = 'python -m pip wheel --no-deps --wheel-dir=dist .'
QUEUE_LIMIT = '30m'  # After this long in one zone's queue, the next is tried.

_RUN = 'run'  # In the syncer's home: the run directory, or a bucket's staging.
_TOKEN = RunDir().token.name
_ON_CPU = '--setenv=JAX_PLATFORMS=cpu'


class Commands:
  """Returns lines for a local shell. It runs none of them."""

  def __init__(self, job: job_lib.Job):
    self.job = job
    self._options = options = job.options
    self.zones: list[str] = options.zone.split(',')
    self.syncer = gcloud.Host(
      options.project, self.zones[0], f'{options.name}-syncer', is_slice=False
    )
    # Every host gets its files from this copy, however late it is created.
    self._folder = f'dist/{options.name}'
    self._files = f'{self._folder}/files'
    self._lock = f'{self._folder}/{services.LOCK}'
    self._token = f'{self._folder}/{_TOKEN}'
    self.secrets = f'{self._folder}/{services.SECRETS}'
    self._bucket: str | None = options.workdir
    self._workdir = f'--workdir={self._bucket or _RUN}'

  def slice(self, index: int, zone: str) -> gcloud.Host:
    name = f'{self._options.name}-{index}'
    return gcloud.Host(self._options.project, zone, name, is_slice=True)

  # The files.

  def _sources(self) -> list[str]:
    return [f'dist/{services.WHEEL}', services.CONSTRAINTS, *self.job.modules]

  def stage(self) -> str:
    """Copies the wheel, the config and the user's code to a local folder."""
    steps = [
      ['rm', '-rf', self._files],
      ['mkdir', '-p', self._files],
      ['cp', '-RL', '--', *self._sources(), self._files],
      ['touch', self._lock],
    ]
    if not is_builtin(self._options.config):
      file = self._options.config.partition(':')[0]
      steps.append(['cp', '--', file, f'{self._files}/config.py'])
    return ' && '.join(map(shlex.join, steps))

  def write_secrets(self) -> Iterator[str]:
    """Writes the variables of --env to a local file that every host receives."""
    if self._options.env:
      yield services.write_secrets(self._options.env, self.secrets)

  def _upload(self, host: gcloud.Host, *more: str) -> str:
    staged = (f'{self._files}/{pathlib.Path(x).name}' for x in self._sources())
    more += (self.secrets,) if self._options.env else ()
    return host.upload([*staged, self._lock, *more, *self._options.copy])

  def syncer_digest(self) -> str:
    """Returns a digest of the staged files and the settings, once staged."""
    parts: list[object] = [*self.install_syncer(''), self.start_syncer()]
    for path in job_lib.copied_files(self._files):
      if path.name == services.WHEEL:  # Each build has new timestamps.
        with zipfile.ZipFile(path) as wheel:
          parts += sorted((x.filename, x.CRC) for x in wheel.infolist())
      else:
        parts += [path.as_posix(), path.read_bytes()]
    parts += [os.environ[name] for name in self._options.env]
    for root in self._options.copy:  # A corpus is too large to read.
      for path in job_lib.copied_files(root):
        parts += [path.name, path.stat().st_size, path.stat().st_mtime_ns]
    return _digest(parts)

  def island_digest(self, syncer_digest: str) -> str:
    """Returns a digest that also covers the files from `fetch_for_islands`."""
    paths = map(pathlib.Path, (self._lock, self._token))
    fetched = [x.read_bytes() for x in paths if x.exists()]
    return _digest([syncer_digest, self._island_words(0), *fetched])

  def _extra(self, *more: str) -> str:
    return f'[{",".join((*self.job.extras, *more))}]'

  def _create_flags(self, subnetwork: str) -> list[str]:
    values = {
      'labels': f'{gcloud.LABEL}={self._options.name}',
      'network': self._options.network,
      subnetwork: self._options.subnetwork,
      'service-account': self._options.service_account,
    }
    return [f'--{flag}={value}' for flag, value in values.items() if value]

  def _client_words(self) -> list[str]:
    """Returns the flags with which islands and the evaluator connect."""
    domain, _, project = self._options.project.rpartition(':')
    names = (self.syncer.name, self.syncer.zone, 'c', project, domain)
    host = '.'.join(filter(None, (*names, 'internal')))
    ports = range(self._options.port, self._options.port + self.job.shards)
    words = [f'--syncer={",".join(f"{host}:{x}" for x in ports)}']
    if self.job.is_off('launch.transport.tls'):
      words.append('--config.launch.transport.tls=false')
    return words

  def _token_flag(self, folder: str = '') -> str:
    folder = self._bucket or folder
    return f'--token_file={f"{folder}/" if folder else ""}{_TOKEN}'

  def _start(self, words: list[str], unit: str, *flags: str) -> str:
    if self._bucket:
      flags += (f'--setenv={locations.STAGING_VARIABLE}=$HOME/{_RUN}',)
    if self._options.env:
      flags += (f'--property=EnvironmentFile=$HOME/{services.SECRETS}',)
    return services.start(services.quote(words), unit, flags)

  # The syncer's machine.

  def on_syncer(self, verb: str, *flags: str) -> str:
    """Returns a `gcloud compute instances` line for the syncer's machine."""
    host, group = self.syncer, f'{gcloud.INSTANCE} {verb}'
    return gcloud.command(host.project, host.zone, group, host.name, *flags)

  def create_syncer(self) -> str:
    return self.on_syncer(
      'create',
      f'--machine-type={self.job.machine_type}',
      '--image-family=ubuntu-2204-lts',
      '--image-project=ubuntu-os-cloud',
      f'--boot-disk-size={self.job.disk_gb}GB',
      '--boot-disk-type=pd-balanced',
      # By default, a VM can only read buckets.
      *(['--scopes=default,storage-rw'] if self._bucket else []),
      *self._create_flags('subnet'),
    )

  def install_syncer(self, digest: str) -> Iterator[str]:
    units = services.UNIT, services.EVALUATOR_UNIT
    yield self.syncer.ssh(services.uninstall(*units))
    is_file = not is_builtin(self._options.config)
    config = [f'{self._files}/config.py'] if is_file else []
    yield self._upload(self.syncer, *config)
    install = services.lock_and_install(
      self._extra(), self._extra('tpu'), self._options.package
    )
    yield self.syncer.ssh(f'{install} && {services.record(digest)}')

  def start_syncer(self) -> str:
    options = self._options
    config = options.config
    if not is_builtin(config):
      config = ''.join(('config.py', *config.partition(':')[1:]))
    words = [
      'syncer',
      f'--config={config}',
      self._workdir,
      '--config.launch.address=0.0.0.0',
      f'--config.launch.port={options.port}',
      f'--config.islands={options.slices}',
      *options.settings,
    ]
    return self.syncer.ssh(self._start(words, services.UNIT, _ON_CPU))

  def start_evaluator(self) -> str:
    words = [
      'evaluator',
      *self._client_words(),
      self._token_flag(_RUN),
      self._workdir,
      *self.job.code_flags,
    ]
    unit = services.EVALUATOR_UNIT
    return self.syncer.ssh(self._start(words, unit, _ON_CPU, '--nice=10'))

  def syncer_status(self) -> str:
    """Prints the status of the syncer, and then that of the evaluator."""
    folder = pathlib.Path(_RUN)
    if self._bucket:
      staging = locations.staging(self._bucket, locations.MAIN)
      folder = folder.joinpath(*staging.parts[-3:])
    metrics = RunDir(folder).syncer_metrics.as_posix()
    syncer = services.status(services.UNIT, self._options.port, metrics)
    evaluator = services.status(services.EVALUATOR_UNIT)
    return self.syncer.ssh(f'{syncer}; {evaluator}')

  def fetch_for_islands(self) -> Iterator[str]:
    """Copies the package versions and the token from the syncer."""
    yield self.syncer.download(services.LOCK, self._lock)
    if not self._bucket:
      yield self.syncer.download(f'{_RUN}/{_TOKEN}', self._token)

  def report(self) -> str:
    """Adds the evaluator's results to the summary."""
    report = f'{services.PYTHON} -m diloco_jax report --workdir={_RUN}'
    return self.syncer.ssh(f'JAX_PLATFORMS=cpu {report}')

  def fetch_results(self) -> str:
    """Copies the run directory here, or shows a report of it in a bucket."""
    if self._bucket:
      return shlex.join(['diloco-jax', 'report', self._workdir])
    return self.syncer.download(_RUN, self._options.name)

  # The slices.

  def create_slice(self, host: gcloud.Host) -> str:
    options, kind = self._options, gcloud.NODE
    flags = [f'--version={self.job.slice.image}']
    if options.queued:
      kind = gcloud.REQUEST
      flags = [
        f'--node-id={host.name}',
        f'--runtime-version={self.job.slice.image}',
      ]
      if len(self.zones) > 1:
        flags.append(f'--valid-until-duration={QUEUE_LIMIT}')
    return gcloud.command(
      host.project,
      host.zone,
      f'{kind} create',
      host.name,
      f'--accelerator-type={self.job.slice.name}',
      *flags,
      *self._capacity_flags(),
      *self._create_flags('subnetwork'),
      alpha=options_lib.needs_alpha(options),
    )

  def _capacity_flags(self) -> Iterator[str]:
    options = self._options
    if options.spot:
      yield '--spot'
    if options.flex_start_hours:
      yield '--provisioning-model=flex-start'
      yield f'--max-run-duration={options.flex_start_hours}h'
    if options.reservation:
      yield f'--reservation={options.reservation}'
    if options.reservation_bound:
      yield '--provisioning-model=reservation-bound'

  def install_slice(self, host: gcloud.Host, digest: str) -> Iterator[str]:
    yield host.ssh(services.uninstall(services.UNIT))
    yield self._upload(host, *([] if self._bucket else [self._token]))
    install = services.install(self._extra('tpu'), self._options.package)
    yield host.ssh(f'{install} && {services.record(digest)}')

  def _island_words(self, index: int) -> list[str]:
    words = ['island', *self._client_words(), self._token_flag()]
    words += [f'--index={index}', f'--workdir={self._bucket or "island"}']
    if not self.job.islands_save:
      words.append('--config.launch.island_checkpoints=false')
    words += self.job.code_flags
    return [*words, f'--config.mesh.processes={self.job.slice.hosts}']

  def start_island(self, host: gcloud.Host, index: int) -> str:
    folder, flags = '$HOME/.cache/jax', []
    if self._bucket and self.job.slice.hosts > 1:
      # Only the first host writes JAX's cache, so the others must share it.
      folder = services.quote([f'{self._bucket.rstrip("/")}/compilation_cache'])
      # By default, gcsfs asks another service for the bucket's type. If that
      # is unreachable, every lookup takes long enough to time out the hosts.
      flags.append('--setenv=GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT=false')
    flags.append(f'--setenv=JAX_COMPILATION_CACHE_DIR={folder}')
    words = self._island_words(index)
    return host.ssh(self._start(words, services.UNIT, *flags))


def _digest(parts: list[object]) -> str:
  return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]
