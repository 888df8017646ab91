"""The environment variables that `--env` passes to the machines of a run.

Only their names may appear in a command line, a message or a file of the run.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
import os
import re

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import hub

NAMES_VARIABLE = 'DILOCO_JAX_ENV'  # The names, separated by commas.
HELP = (
  'An environment variable to pass to all machines, such as HF_TOKEN. Give '
  'only its name. Can be repeated.'
)
_NAME = re.compile(r'[A-Za-z_][A-Za-z0-9_]*')
_S3_KEYS = ('AWS_ACCESS_KEY_ID', 'AWS_SECRET_ACCESS_KEY')
_DATA = ('data.path', 'data.eval_path', 'data.mixture')


def check(names: Iterable[str], *, are_set: bool = True) -> None:
  """Raises UserError unless each name is valid and, if asked, has a value."""
  problems = []
  for name in names:
    if not _NAME.fullmatch(name):  # It may hold a secret, so it is not shown.
      fix = 'export the variable, and pass only its name'
      problems.append(Problem('--env', 'something else', 'a name', fix))
    elif are_set and not os.environ.get(name):
      got = 'a variable that is not set'
      problems.append(Problem(f'--env={name}', got, '', 'export it first'))
  if problems:
    raise UserError(problems)


def forward(names: Sequence[str] = ()) -> dict[str, str]:
  """Adds to the variables that this process passes on, and returns them all.

  Raises:
    UserError: One of them is not set.
  """
  earlier = filter(None, os.environ.get(NAMES_VARIABLE, '').split(','))
  every = dict.fromkeys([*earlier, *names])
  check(every)
  if names:
    os.environ[NAMES_VARIABLE] = ','.join(every)
  return {name: os.environ[name] for name in every}


def _needs(where: str, why: str, *names: str) -> Problem:
  flags = ' '.join(f'--env={x}' for x in names)
  return Problem(where, why, '', f'the machines need it, so pass {flags}')


def missing(
  values: Mapping[str, object], names: Sequence[str]
) -> Iterator[Problem]:
  """Yields the keys that settings need on machines without a login of their own."""
  if values.get('metrics.wandb_project') and not (
    {'WANDB_API_KEY', 'WANDB_MODE'} & set(names)
  ):
    yield _needs('metrics.wandb_project', 'no API key', 'WANDB_API_KEY')
  has_s3 = set(_S3_KEYS) <= set(names) or 'FSSPEC_S3_ANON' in names
  for setting, value in values.items():
    if 's3://' in str(value) and not has_s3:
      yield _needs(setting, 'an s3:// URL without a key', *_S3_KEYS)


def refused_by_hub(
  values: Mapping[str, object], names: Sequence[str]
) -> Iterator[Problem]:
  """Asks the Hub whether the machines may read the models and data sets."""
  token = os.environ.get('HF_TOKEN') if 'HF_TOKEN' in names else None
  for setting, value in values.items():
    pattern = rf'(?:^|\s){hub.HUB_PREFIX}([\w.-]+(?:/[\w.-]+)?)'
    for name in dict.fromkeys(re.findall(pattern, str(value))):
      kind = 'dataset' if setting in _DATA else 'model'
      if os.path.isdir(name) or not _is_refused(name, kind, token):
        continue
      where, got = f'{setting}=hf:{name}', f'a gated, private or unknown {kind}'
      if token:
        yield Problem(where, got, 'one that HF_TOKEN may read', '')
      else:
        yield _needs(where, f'{got}, and no token', 'HF_TOKEN')


def _is_refused(name: str, kind: str, token: str | None) -> bool:
  try:
    import huggingface_hub
    from huggingface_hub import errors
  except ImportError:
    return False
  try:
    huggingface_hub.auth_check(name, repo_type=kind, token=token or False)
  except Exception as e:  # Any other error says nothing about the access.
    return isinstance(e, errors.RepositoryNotFoundError)  # Or gated.
  return False
