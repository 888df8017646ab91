"""Where the processes of a run find each other: small files in its folder."""

from collections.abc import Callable
import contextlib
import json
import pathlib
from typing import Any

from diloco_jax import errors
from diloco_jax.host.clock import RealClock
from diloco_jax.host.fs import locations
from diloco_jax.run_dir import RunDir


def started_wall_s(workdir: pathlib.Path) -> float:
  """When the run started, on the wall clock: the origin of every `t_s`."""
  text = RunDir(workdir).started.read_text(encoding='utf-8')
  return float(json.loads(text)['wall_s'])


def clock(workdir: pathlib.Path) -> RealClock:
  """Returns the clock that the processes of a run share."""
  return RealClock(started_wall_s(workdir))


def read_token(path: locations.Location) -> str:
  """The token in a file or at a URL. Raises UserError where there is none."""
  if url := locations.url_of(path):
    from diloco_jax.bucket import tokens as bucket_tokens

    return bucket_tokens.read(url)

  def refusal(got: str, expected: str) -> errors.UserError:
    fix = 'copy DIR/token from the run'
    problem = errors.Problem(f'--token_file={path}', got, expected, fix)
    return errors.UserError([problem])

  try:
    token = pathlib.Path(path).read_text(encoding='utf-8').strip()
  except (OSError, UnicodeDecodeError) as e:
    raise refusal(str(e), 'a readable file with the token of the run') from e
  if not token:
    raise refusal('an empty file', 'the token of the run')
  return token


def address_path(workdir: pathlib.Path, shard: int = 0) -> pathlib.Path:
  """Where a syncer writes at what address it listens."""
  return RunDir(workdir).shard(shard).syncer_address


def newest_address(path: pathlib.Path) -> Callable[[], str]:
  """What a file says at each call: a syncer that comes back may have moved.

  Raises:
    OSError: it cannot be read now; later, the last answer is given again.
  """
  known = path.read_text(encoding='utf-8')

  def newest() -> str:
    nonlocal known
    with contextlib.suppress(OSError):
      known = path.read_text(encoding='utf-8')
    return known

  return newest


def addresses(run: Any, workdir: pathlib.Path) -> tuple[Callable[[], str], ...]:
  """Of all syncers, as `client.open_endpoint` takes them."""
  return tuple(
    newest_address(address_path(workdir, shard))
    for shard in range(run.sync.shards)
  )
