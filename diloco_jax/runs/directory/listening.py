"""Opens the syncer's port."""

import functools
import pathlib
from typing import Any

from diloco_jax import errors
from diloco_jax.config.schema import RunConfig
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.directory import discovery
from diloco_jax.runs.directory import invitations
from diloco_jax.runs.directory import shared_corpus
from diloco_jax.telemetry import logs
from diloco_jax.transport import grpc
from diloco_jax.transport import grpc_server


def check_ports(run: Any) -> None:
  """Raises UserError where a syncer could not listen."""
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
  endpoint = _serve(run, workdir, shard, host)
  endpoint.supply = shared_corpus.Supplier(run, workdir)
  return endpoint


def _serve(
  run: RunConfig, workdir: pathlib.Path, shard: int, host: str
) -> grpc_server.ServerEndpoint:
  token = discovery.read_token(RunDir(workdir).token)
  authorize = functools.partial(invitations.authorize, workdir, token)
  before = discovery.address_path(workdir, shard)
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
