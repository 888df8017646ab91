"""Issues, reads and verifies the invitations to a run.

A credential is a participant's entry, signed with the run's token. A syncer
that is restored from an older copy therefore accepts later invitations too.
"""

from collections.abc import Iterator
import contextlib
import hashlib
import hmac
import json
import os
import pathlib
import re
from typing import NamedTuple

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import disk
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import participants
from diloco_jax.telemetry.participants import Participant
from diloco_jax.transport.base import Trust

FORMAT = 1
BYTES_MAX = 1 << 20


class Access(NamedTuple):
  """How a participant reaches a run, with an invitation or the run's token."""

  address: str  # Of all shards, separated by commas.
  credential: str
  run_id: str
  island: int = -1
  name: str = ''  # Empty with the run's token.
  certificate: str = ''
  server_name: str = ''

  def __repr__(self) -> str:
    return f'Access({self.address!r}, name={self.name!r})'

  @property
  def trust(self) -> Trust | None:
    return Trust(self.certificate, self.server_name) if self.name else None


def _checksum(access: Access) -> str:
  return hashlib.sha256(json.dumps(access).encode()).hexdigest()


def write(path: pathlib.Path, access: Access) -> None:
  """Creates a file that only its owner can read. Raises OSError."""
  fields = {'format': FORMAT, **access._asdict(), 'checksum': _checksum(access)}
  descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
  with open(descriptor, 'w', encoding='utf-8') as file:
    file.write(json.dumps(fields, indent=2) + '\n')


def _unwrapped(data: bytes) -> str:
  """Removes the line breaks that a mail program may have added to long lines."""
  text = re.sub(r' *\r?\n *', '', data.decode(json.detect_encoding(data)))
  return re.sub('(-BEGIN|-END)(CERTIFICATE-)', r'\1 \2', text)


def read(
  path: str | os.PathLike[str], address: str = '', index: int = -1
) -> Access:
  """Reads an invitation.

  Args:
    path: Its file.
    address: Replaces its address, for a tunnel or a syncer that has moved.
    index: The island that the user has asked for, if any.

  Raises:
    UserError: It cannot be used. The message never quotes the credential.
  """

  def refusal(got: str, fix: str = "ask the run's owner for it") -> UserError:
    return UserError([Problem(f'--invite={path}', got, '', fix)])

  try:
    with pathlib.Path(path).expanduser().open('rb') as file:
      fields = json.loads(_unwrapped(file.read(BYTES_MAX)))
    if (number := int(fields['format'])) != FORMAT:
      got = f'format {number}, but this version reads format {FORMAT}'
      raise refusal(got, "install the syncer's version of diloco_jax")
    access = Access(*(fields[x] for x in Access._fields))
  except OSError as e:
    raise refusal(e.strerror or 'an unreadable file') from e
  except (ValueError, KeyError, TypeError, OverflowError, RecursionError):
    raise refusal('a file that is not a complete invitation') from None
  is_typed = list(map(type, access)) == list(Access.__annotations__.values())
  if not is_typed or fields.get('checksum') != _checksum(access):
    fix = 'use the original file, and --syncer for another address'
    raise refusal('an invitation that was altered', fix)
  if index not in (-1, access.island):
    got = f'an invitation for island {access.island}, not {index}'
    raise refusal(got, 'omit the index')
  return access._replace(address=address or access.address)


def _signature(token: str, entry: bytes) -> bytes:
  return hmac.digest(token.encode(), entry, 'sha256').hex().encode()


def credential(token: str, who: Participant) -> str:
  entry = f'{who.island}.{who.serial}.{who.name.encode().hex()}'
  entry += who.corpora and f'.{who.corpora}'
  return f'{entry}.{_signature(token, entry.encode()).decode()}'


def corpora_of(shown: bytes) -> str:
  """Returns the `Participant.corpora` that a credential claims. It verifies nothing."""
  return b''.join(shown.split(b'.')[3:-1]).decode()


@contextlib.contextmanager
def editing(workdir: pathlib.Path) -> Iterator[list[Participant]]:
  """Yields the list of participants under a lock, and then saves it."""
  run_dir = RunDir(workdir)
  run_dir.runtime.mkdir(exist_ok=True)
  with run_dir.edit_lock.open('a') as lock:
    disk.lock_if_possible(lock.fileno())
    found = participants.read(workdir)
    yield found
    newest = {x.island: x for x in sorted(found)}
    rows = [
      x._asdict() | {'revoked': x.revoked or x != newest[x.island]}
      for x in sorted(set(found))
    ]
    disk.write_atomic(run_dir.participants, json.dumps(rows, indent=2) + '\n')


def authorize(workdir: pathlib.Path, token: str, shown: bytes) -> int:
  """Returns the island that a credential is for.

  Raises:
    ConnectionRefusedError: The credential is not valid.
    UserError, OSError: The list of participants cannot be used.
  """
  entry, _, signature = shown.rpartition(b'.')
  if not hmac.compare_digest(signature, _signature(token, entry)):
    raise ConnectionRefusedError(
      "a wrong token, an altered credential, or another run's"
    )
  island, serial, name, *_ = entry.decode().split('.')
  who = Participant(int(island), int(serial), bytes.fromhex(name).decode())
  who = who._replace(corpora=corpora_of(shown))
  known = participants.read(workdir)
  later = [x for x in known if x.serial >= who.serial]
  if any(x.revoked and x.name == who.name for x in later):
    raise ConnectionRefusedError('a revoked invitation')
  if any(x.island == who.island and x > who for x in later):
    raise ConnectionRefusedError(
      f'an invitation that was revoked by a later one for island {who.island}'
    )
  if who not in known:
    with editing(workdir) as found:
      found.append(who)
  return who.island
