"""The certificate authority that both ends derive from a run's token.

Only a holder of the token can show a certificate from it. An island therefore sends
the token to nobody who lacks it, and no file has to be distributed.
"""

import datetime
import functools

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives import serialization as pem
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.kdf import hkdf

# A run's own certificate has this name, so it stays valid when the syncer moves.
SERVER_NAME = 'syncer.diloco-jax.invalid'
_AUTHORITY = 'authority.diloco-jax.invalid'
# The certificates are always valid, so no machine's clock needs to be right.
_BEGIN = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_END = datetime.datetime(9999, 12, 31, tzinfo=datetime.UTC)


def _key(token: str) -> ec.EllipticCurvePrivateKey:
  # A number of 31 bytes is always below the order of the curve.
  derivation = hkdf.HKDF(hashes.SHA256(), 31, None, _AUTHORITY.encode())
  number = int.from_bytes(derivation.derive(token.encode())) + 1
  return ec.derive_private_key(number, ec.SECP256R1())


def _name(token: str) -> str:
  """Returns a name for each authority, so that another one counts as unknown."""
  return f'{_key(token).public_key().public_numbers().x % 2**64:x}.{_AUTHORITY}'


def _certificate(
  token: str,
  name: str,
  key: ec.EllipticCurvePrivateKey,
  extension: x509.ExtensionType,
) -> bytes:
  return (
    x509.CertificateBuilder()
    .subject_name(x509.Name.from_rfc4514_string(f'CN={name}'))
    .issuer_name(x509.Name.from_rfc4514_string(f'CN={_name(token)}'))
    .public_key(key.public_key())
    .serial_number(x509.random_serial_number())
    .not_valid_before(_BEGIN)
    .not_valid_after(_END)
    .add_extension(extension, critical=True)
    .sign(_key(token), hashes.SHA256())
    .public_bytes(pem.Encoding.PEM)
  )


@functools.lru_cache(maxsize=4)
def root(token: str) -> bytes:
  """Returns the authority's certificate in PEM."""
  constraints = x509.BasicConstraints(ca=True, path_length=0)
  return _certificate(token, _name(token), _key(token), constraints)


def issue(token: str) -> tuple[bytes, bytes]:
  """Returns a new private key for a syncer and its certificate, both in PEM."""
  key = ec.generate_private_key(ec.SECP256R1())
  names = x509.SubjectAlternativeName([x509.DNSName(SERVER_NAME)])
  private = key.private_bytes(
    pem.Encoding.PEM, pem.PrivateFormat.PKCS8, pem.NoEncryption()
  )
  return private, _certificate(token, SERVER_NAME, key, names)
