"""Where the processes of a run find each other: small files in its folder."""

from collections.abc import Callable
import json
import pathlib
from typing import Any

from diloco_jax import errors
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import shards

ADDRESS_FILE = 'syncer.address'
TOKEN_FILE = 'token'
START_FILE = 'started.json'


def started_wall_s(workdir: pathlib.Path) -> float:
  """When the run started, on the wall clock: the origin of every `t_s`."""
  text = (workdir / START_FILE).read_text(encoding='utf-8')
  return float(json.loads(text)['wall_s'])


def address_path(workdir: pathlib.Path, shard: int = 0) -> pathlib.Path:
  """Where a syncer writes at what address it listens."""
  return shards.folder(workdir, shard) / ADDRESS_FILE


def addresses(run: Any, workdir: pathlib.Path) -> tuple[Callable[[], str], ...]:
  """Of all syncers, as `connecting.open_endpoint` takes them."""
  from diloco_jax.launch import client

  return tuple(
    client.newest_address(address_path(workdir, shard))
    for shard in range(run.sync.shards)
  )


def check_ports(run: Any) -> None:
  """Raises UserError where a syncer could not listen."""
  from diloco_jax.transport import grpc

  if run.launch.port:
    for shard in range(run.sync.shards):
      address = f'{run.launch.address}:{run.launch.port + shard}'
      grpc.serve(address, 'of nobody', run.launch.transport).close()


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
  from diloco_jax.launch import client
  from diloco_jax.transport import grpc

  token = client.read_token(workdir / TOKEN_FILE)
  before = address_path(workdir, shard)
  host = host or run.launch.address
  if run.launch.port == 0 and before.exists():
    port = before.read_text(encoding='utf-8').rpartition(':')[2]
    try:
      return grpc.serve(f'{host}:{port}', token, run.launch.transport)
    except errors.UserError as e:
      logs.tell('port_taken', f'{e}; taking another port')
  number = run.launch.port + shard if run.launch.port else 0
  return grpc.serve(f'{host}:{number}', token, run.launch.transport)
