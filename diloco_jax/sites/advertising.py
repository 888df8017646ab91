"""The public address of a syncer, and the certificate that it shows there."""

import dataclasses
import datetime
import ipaddress
import json
import pathlib
import re

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives import serialization as pem
from cryptography.hazmat.primitives.asymmetric import ec

from diloco_jax.bucket import store as store_lib
from diloco_jax.bucket import tokens
from diloco_jax.bucket import writing
from diloco_jax.bucket.store import Store
from diloco_jax.config import presets
from diloco_jax.config import serialization
from diloco_jax.config import tasks
from diloco_jax.config.builtin import connect
from diloco_jax.config.parent import Parent
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import disk
from diloco_jax.host.fs import hub
from diloco_jax.host.fs import locations
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import logs
from diloco_jax.transport.grpc_server import LOOPBACK
from diloco_jax.transport.token_authority import SERVER_NAME as SERVER_NAME

ROOM = 128  # An advertised run has this many island indices to spare.
LISTENING = ('launch.address', 'launch.port')
_ADDRESS = re.compile(r'([A-Za-z0-9_.-]+|\[[0-9A-Fa-f:.]+\]):([0-9]{1,5})')


def recorded(workdir: pathlib.Path) -> dict[str, str]:
  """Returns `address`, `certificate` and `server_name`, or else nothing."""
  path = RunDir(workdir).advertised
  found = hub.read_json(path) if path.exists() else {}
  return {key: str(value) for key, value in found.items()}


def listening(run: RunConfig, workdir: pathlib.Path, address: str) -> RunConfig:
  """Derives the address and port to listen on, unless the user has set them."""
  match = _ADDRESS.fullmatch(address)
  if (
    match is None
    or match[1] in ('0.0.0.0', '[::]')
    or not 0 < int(match[2]) <= 65536 - run.sync.shards
  ):
    expected = 'HOST:PORT, as other machines reach this one'
    raise UserError([Problem('--advertise', address, expected, '')])
  if not run.launch.transport.tls:
    got, fix = 'false, but invitations need TLS', 'remove it, or --advertise'
    raise UserError([Problem('launch.transport.tls', got, '', fix)])
  host = run.launch.address
  if host == '127.0.0.1' and 'launch.address' not in run.given:
    everywhere = '[::]' if ':' in match[1] else '0.0.0.0'
    host = match[1] if match[1] in LOOPBACK else everywhere
  port = run.launch.port or int(match[2])
  is_shipped = (
    run.task == tasks.CONNECT and port == connect.get_config().launch.port
  )
  if is_shipped and 'launch.port' not in run.given:
    port = int(match[2])
  launch = dataclasses.replace(run.launch, address=host, port=port)
  return _with_certificate(
    dataclasses.replace(run, launch=launch), RunDir(workdir)
  )


def with_room(run: RunConfig) -> RunConfig:
  """Lets a new run invite more islands than it starts with."""
  sync = run.sync
  if (
    sync.islands_max
    or not run.migrated.divides_data
    or sync.spare_islands
    or run.preset == presets.DATA_PARALLEL
  ):
    return run
  room = min(ROOM, sync.limits.islands_max - run.lanes)
  return dataclasses.replace(
    run, sync=dataclasses.replace(sync, spare_islands=room)
  )


def _with_certificate(run: RunConfig, run_dir: RunDir) -> RunConfig:
  """Uses the run's certificate, if it exists and the user has not named one."""
  options = run.launch.transport
  cert, key = run_dir.certificate, run_dir.private_key
  if options.tls_cert or not (cert.exists() and key.exists()):
    return run
  options = dataclasses.replace(options, tls_cert=str(cert), tls_key=str(key))
  launch = dataclasses.replace(run.launch, transport=options)
  return dataclasses.replace(run, launch=launch)


def inherit(run: RunConfig, workdir: pathlib.Path, address: str) -> None:
  """Lets a new branch at its parent's address accept the parent's invitations."""
  own = RunDir(workdir)
  if not run.branch_from or own.advertised.exists() or own.syncer_tape.exists():
    return
  parent = Parent.of(run.branch_from)
  theirs = RunDir(parent.folder(with_state=True))
  if recorded(theirs.root).get('address', '').partition(',')[0] != address:
    return
  for name in ('token', 'private_key', 'certificate', 'participants'):
    source, target = getattr(theirs, name), getattr(own, name)
    if source.exists():
      target.touch(mode=0o600)
      target.write_bytes(source.read_bytes())
  if locations.is_url(parent.location):  # Its secrets are in no download.
    try:
      tokens.restore(Store(parent.location), workdir, create=False)
    except store_lib.StoreError as e:
      raise store_lib.refusal(parent.location, e) from e
  writing.store_key(workdir)
  logs.remark(
    'branch',
    "the branch has its parent's address, so the parent's invited islands join it",
  )


def encrypted(run: RunConfig, workdir: pathlib.Path, address: str) -> RunConfig:
  """Records what invitations need, and returns `run` with TLS turned on."""
  run_dir, server_name = RunDir(workdir), ''
  host, _, port = address.rpartition(':')
  if not run.launch.transport.tls_cert:
    if not (run_dir.certificate.exists() and run_dir.private_key.exists()):
      if run_dir.participants.exists() and run_dir.advertised.exists():
        problem = Problem(
          f'{run_dir.private_key}, {run_dir.certificate.name}',
          'a missing file, without which no invitation can verify the syncer',
          'the key and the certificate',
          f'restore it, or delete {run_dir.advertised} and invite everyone again',
        )
        raise UserError([problem])
      _make_certificate(run_dir, host.strip('[]'))
    run = _with_certificate(run, run_dir)
    serialization.save(run, workdir, serialization.load_changes(workdir))
  options = run.launch.transport
  if options.tls_cert == str(run_dir.certificate):
    server_name = SERVER_NAME
    run_dir.private_key.chmod(0o600)  # A copy may have lost its mode.
    writing.store_key(workdir)
  each = (f'{host}:{int(port) + k}' for k in range(run.sync.shards))
  fields = {
    'address': ','.join(each),
    'certificate': _roots(options.tls_cert) + _roots(options.tls_ca),
    'server_name': server_name,
  }
  disk.write_atomic(run_dir.advertised, json.dumps(fields, indent=2) + '\n')
  return run


def _roots(path: str) -> str:
  """Returns the self-signed certificates of a file that may also hold a key."""
  if not path:
    return ''
  return ''.join(
    x.public_bytes(pem.Encoding.PEM).decode()
    for x in x509.load_pem_x509_certificates(pathlib.Path(path).read_bytes())
    if x.issuer == x.subject
  )


def _make_certificate(run_dir: RunDir, host: str) -> None:
  key = ec.generate_private_key(ec.SECP256R1())
  name = x509.Name.from_rfc4514_string(f'CN={SERVER_NAME}')
  names: list[x509.GeneralName] = [x509.DNSName(SERVER_NAME)]
  try:
    names.append(x509.IPAddress(ipaddress.ip_address(host)))
  except ValueError:
    names.append(x509.DNSName(host))
  now, year = datetime.datetime.now(datetime.UTC), datetime.timedelta(365)
  certificate = (
    x509.CertificateBuilder()
    .subject_name(name)
    .issuer_name(name)
    .public_key(key.public_key())
    .serial_number(x509.random_serial_number())
    .not_valid_before(now - year)  # A participant's clock may be behind.
    .not_valid_after(now + 20 * year)
    .add_extension(x509.SubjectAlternativeName(names), critical=False)
    .sign(key, hashes.SHA256())
  )
  run_dir.private_key.touch(mode=0o600)
  run_dir.private_key.write_bytes(
    key.private_bytes(
      pem.Encoding.PEM, pem.PrivateFormat.PKCS8, pem.NoEncryption()
    )
  )
  text = certificate.public_bytes(pem.Encoding.PEM).decode()
  disk.write_atomic(run_dir.certificate, text)
