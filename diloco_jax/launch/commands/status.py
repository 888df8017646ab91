"""The status page of a run in progress, and of a folder."""

from collections.abc import Callable, Iterator, Mapping
import contextlib
import pathlib
import time
from typing import Any

from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.fs import disk
from diloco_jax.launch.cluster import discovery
from diloco_jax.protocol.syncer import state as syncer_state
from diloco_jax.run_dir import RunDir
from diloco_jax.status.dashboard import Board
from diloco_jax.status.server import StatusServer
from diloco_jax.status.server import is_loopback
from diloco_jax.telemetry import logs

OFF = -1
LOOK_EVERY_S = 3600.0


def open_server(
  board: Board, workdir: pathlib.Path, host: str, port: int, flag: str
) -> StatusServer:
  """Serve a board; an address that others can reach asks for the run's token.

  Args:
    board: of the run.
    workdir: where the token is.
    host: to listen at.
    port: 0: any free one.
    flag: how the user has named the port, for the message.

  Raises:
    UserError: the address cannot be had, or there is no token.
  """
  token = ''
  if not is_loopback(host):
    token = discovery.read_token(RunDir(workdir).token)
  try:
    return StatusServer(board, host=host, port=port, token=token)
  except OSError as e:
    raise UserError(
      [
        Problem(
          flag,
          f'{host}:{port}: {e.strerror or e}',
          'an address of this machine with a free port',
          '0 takes any free port',
        )
      ]
    ) from e


def address_text(server: StatusServer, host: str) -> str:
  """Where the page is, for people."""
  if is_loopback(host):
    return f'status page: {server.url}'
  return f'status page: {server.url}?token=..., with the token in DIR/token'


@contextlib.contextmanager
def serving(
  run: RunConfig,
  workdir: pathlib.Path,
  look: Callable[[], Mapping[int, Any]] | None = None,
) -> Iterator[None]:
  """The status page of a run, as long as the block lasts.

  Args:
    run: its configuration.
    workdir: its folder; gets the address of the page.
    look: see `Board`.

  Raises:
    UserError: the configured address cannot be had.
  """
  metrics = run.metrics
  if metrics.status_port == OFF:
    yield
    return
  server = open_server(
    Board(workdir, look, shown(workdir), may_rebuild=False),
    workdir,
    metrics.status_address,
    metrics.status_port,
    'metrics.status_port',
  )
  address_file = RunDir(workdir).status_address
  try:
    logs.tell('status_page', address_text(server, metrics.status_address))
    with contextlib.suppress(OSError):  # a full disk ends no run
      disk.write_atomic(address_file, server.url)
    yield
  finally:
    server.close()
    with contextlib.suppress(OSError):
      address_file.unlink(missing_ok=True)


def shown(workdir: pathlib.Path) -> str:
  """The folder as people would type it here."""
  with contextlib.suppress(ValueError):
    return str(workdir.relative_to(pathlib.Path.cwd()))
  return str(workdir)


def newest_rows(
  state: Callable[[], syncer_state.SyncerState],
) -> Callable[[], dict[int, dict[str, Any]]]:
  """What a syncer has heard of islands whose metrics are elsewhere."""

  def look() -> dict[int, dict[str, Any]]:
    rows = {}
    for island, x in state().islands.items():
      if island < 0 or not x.step:
        continue
      rate = x.tokens / x.step / x.step_time_s if x.step_time_s else None
      rows[island] = {
        't_s': x.reported_at,
        'state': x.state,
        'step': x.step,
        'loss': x.loss,
        'tokens_per_s': rate,
      }
    return rows

  return look


def serve_folder(workdir: pathlib.Path, host: str, port: int) -> int:
  """`status`: the page of a run folder, until Ctrl-C.

  Raises:
    UserError: it is no run folder, or the address cannot be had.
  """
  if not RunDir(workdir).config.is_file():
    raise UserError(
      [
        Problem(
          '--workdir',
          str(workdir),
          'the folder of a run (with config.json)',
          'give the folder that a run was started with',
        )
      ]
    )
  board = Board(workdir, name=shown(workdir.absolute()))
  board.latest()  # A missing cache is rebuilt here, with a progress bar.
  server = open_server(board, workdir, host, port, '--port')
  print(address_text(server, host), flush=True)  # noqa: T201
  try:
    while True:
      time.sleep(LOOK_EVERY_S)
  finally:
    server.close()
