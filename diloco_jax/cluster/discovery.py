"""Where the processes of a run find each other: small files in its folder."""

from collections.abc import Callable
import contextlib
import functools
import json
import pathlib
from typing import Any

from diloco_jax import errors
from diloco_jax.fs import locations
from diloco_jax.host.clock import RealClock
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import logs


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
    from diloco_jax.bucket import tokens

    return tokens.read(url)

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


def check_ports(run: Any) -> None:
  """Raises UserError where a syncer could not listen."""
  from diloco_jax.transport import grpc
  from diloco_jax.transport import grpc_server

  if run.launch.port:
    for shard in range(run.sync.shards):
      address = f'{run.launch.address}:{run.launch.port + shard}'
      grpc.serve(address, grpc_server.PROBE, run.launch.transport).close()


def listen(
  run: Any, workdir: pathlib.Path, shard: int = 0, host: str = ''
) -> Any:
  """The syncer's end of the transport. Raises UserError.

  A syncer that comes back takes the port that islands know, where it is free.

  Args:
    run: the configuration.
    workdir: of the run.
    shard: whose syncer this is.
    host: to listen on; '': launch.address.
  """
  from diloco_jax.cluster import invitations
  from diloco_jax.transport import grpc

  token = read_token(RunDir(workdir).token)
  authorize = functools.partial(invitations.authorize, workdir, token)
  before = address_path(workdir, shard)
  host = host or run.launch.address
  if run.launch.port == 0 and before.exists():
    port = before.read_text(encoding='utf-8').rpartition(':')[2]
    try:
      return grpc.serve(
        f'{host}:{port}', token, run.launch.transport, authorize
      )
    except errors.UserError as e:
      logs.tell('port_taken', f'{e}; taking another port')
  number = run.launch.port + shard if run.launch.port else 0
  return grpc.serve(f'{host}:{number}', token, run.launch.transport, authorize)
