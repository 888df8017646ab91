"""Finds the files of a model, in a folder or on the Hugging Face Hub.

A source is the path of a folder, `hf:NAME` or `hf:NAME@REVISION`.
"""

from collections.abc import Iterator, Sequence
import contextlib
import json
import os
import pathlib
import re

from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

HUB_PREFIX = 'hf:'
CONFIG = 'config.json'
GENERATION_CONFIG = 'generation_config.json'


def is_hub(source: str) -> bool:
  """Returns whether a source names a repository on the Hub."""
  return source.startswith(HUB_PREFIX)


@contextlib.contextmanager
def needs_extra(where: str) -> Iterator[None]:
  """Turns a failed import into a UserError that names the extra to install."""
  try:
    yield
  except ImportError as e:
    fix = "pip install 'diloco_jax[hf]'"
    raise UserError([Problem(where, str(e), 'the extra hf', fix)]) from e


def pin(source: str) -> str:
  """Returns a name for the source that means the same to every process.

  That is an absolute path, or the name of a repository with a commit hash.
  """
  if not is_hub(source):
    return os.path.abspath(os.path.expanduser(source))
  name, revision = parse(source)
  if not re.fullmatch('[0-9a-f]{40}', revision):
    revision = fetch(source, ()).name
  return f'{HUB_PREFIX}{name}@{revision}'


def refers_to(source: str, pinned: str) -> bool:
  """Returns whether `pin(source)` may have given `pinned` at an earlier time."""
  if not is_hub(source):
    return pinned in (source, pin(source))
  name, revision = parse(source)
  if re.fullmatch('[0-9a-f]{40}', revision):
    return source == pinned
  return is_hub(pinned) and parse(pinned)[0] == name


def is_cached(source: str, file: str) -> bool:
  """Returns whether a file of a repository has been downloaded already."""
  with needs_extra(source):
    import huggingface_hub
  name, revision = parse(source)
  found = huggingface_hub.try_to_load_from_cache(name, file, revision=revision)
  return isinstance(found, str)


def fetch(
  source: str, names: Sequence[str], *, progress: bool = False
) -> pathlib.Path:
  """Returns a local folder with those of the named files that the source has.

  Args:
    source: A folder or a repository.
    names: The files that are wanted.
    progress: Whether downloads show progress bars.

  Raises:
    UserError: The repository cannot be reached and is not in the cache.
  """
  if not is_hub(source):
    return pathlib.Path(source).expanduser()
  with needs_extra(source):
    import huggingface_hub
    from huggingface_hub.utils.tqdm import are_progress_bars_disabled
    from huggingface_hub.utils.tqdm import disable_progress_bars
    from huggingface_hub.utils.tqdm import enable_progress_bars
  name, revision = parse(source)
  with contextlib.ExitStack() as stack:
    if not progress and not are_progress_bars_disabled():
      disable_progress_bars()
      stack.callback(enable_progress_bars)
    try:
      # With CONFIG something always matches, so the client does not warn.
      folder = huggingface_hub.snapshot_download(
        name, revision=revision, allow_patterns=[CONFIG, *names]
      )
    except Exception as e:  # The client passes on its HTTP library's errors.
      problem = Problem(
        source,
        f'{type(e).__name__}: {e}'[:300],
        'a model that can be downloaded from the Hugging Face Hub',
        'check the name and the network, set HF_TOKEN for a gated model, or'
        ' give a local folder',
      )
      raise UserError([problem]) from e
  return pathlib.Path(folder)


def read_json(path: pathlib.Path) -> dict[str, object]:
  """Returns the JSON object in a file, or raises UserError."""
  try:
    found = json.loads(path.read_bytes())
  except (OSError, ValueError, RecursionError) as e:
    got = getattr(e, 'strerror', None) or str(e)
    raise UserError([Problem(str(path), got, 'a JSON file', '')]) from e
  if not isinstance(found, dict):
    got = f'a JSON {type(found).__name__}'
    raise UserError([Problem(str(path), got, 'a JSON object', '')])
  return found


def write_json(path: pathlib.Path, content: object) -> None:
  """Writes a JSON file that people can read."""
  text = json.dumps(content, indent=2, sort_keys=True)
  path.write_text(f'{text}\n', encoding='utf-8')


def parse(source: str) -> tuple[str, str]:
  """Returns the name and the revision of a repository."""
  name, _, revision = source.removeprefix(HUB_PREFIX).partition('@')
  return name, revision or 'main'
