"""Expired logins are told from other failures of a request."""

from botocore import exceptions
import pytest

from diloco_jax.host.fs import filesystems


@pytest.mark.parametrize(
  ('error', 'is_denied'),
  [
    (exceptions.UnauthorizedSSOTokenError(), True),
    (exceptions.SSOTokenLoadError(error_msg='It does not exist.'), True),
    (exceptions.TokenRetrievalError(provider='sso', error_msg=''), True),
    (exceptions.NoCredentialsError(), True),
    (exceptions.EndpointConnectionError(endpoint_url='sso.invalid'), False),
  ],
)
def test_the_errors_of_botocore(error, is_denied):
  assert filesystems.is_denied(error) == is_denied
