"""The status page of a run in progress, and of a folder."""

from collections.abc import Callable, Iterator, Mapping
import contextlib
import contextvars
import pathlib
import signal
import time
from typing import Any

from rich import console

from diloco_jax.config import serialization
from diloco_jax.config.schema import MetricsOptions
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import disk
from diloco_jax.host.fs import locations
from diloco_jax.protocol.syncer import state as syncer_state
from diloco_jax.roles import process
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import monitoring
from diloco_jax.runs.directory import discovery
from diloco_jax.status import outcome as outcome_lib
from diloco_jax.status.dashboard import Board
from diloco_jax.status.outcome import Outcome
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


class _Page:
  """The status page of one command, which outlasts its training."""

  def __init__(self) -> None:
    self.board: Board | None = None
    self.owned: pathlib.Path | None = (
      None  # The run directory, once it is locked.
    )
    self._server: StatusServer | None = None

  def show(
    self, board: Board, workdir: pathlib.Path, metrics: MetricsOptions
  ) -> StatusServer:
    """Serves a board in place of the last one. Raises UserError."""
    self.close()
    if self.board is not None:
      board.scrapes = self.board.scrapes
    board.outcome = Outcome.RUNNING
    self._server = open_server(
      board,
      workdir,
      metrics.status_address,
      metrics.status_port,
      'metrics.status_port',
    )
    self.board = board
    return self._server

  def show_start(
    self, metrics: MetricsOptions, workdir: locations.Location
  ) -> None:
    """Answers at a fixed port while the run is downloaded and prepared."""
    # `serving` reports a port that is taken, once the run has been checked.
    with contextlib.suppress(UserError, OverflowError):
      folder = pathlib.Path(workdir).absolute()
      if url := locations.url_of(workdir):
        folder = locations.staging(url, locations.MAIN)
      board = Board(folder, may_rebuild=False)
      board.starting = url or str(folder)
      self.show(board, folder, metrics)

  def end(self, outcome: Outcome) -> None:
    """Serves the outcome to each server whose scrape is expected."""
    if self.owned is not None:
      outcome_lib.record(self.owned, outcome)
    # A successor may need the port, and a run that vanishes raises the same alert.
    if (
      self.board is None
      or self._server is None
      or outcome is Outcome.TERMINATED
    ):
      return
    self.board.outcome = outcome
    if wait_s := self.board.scrapes.due_in_s():
      logs.tell(
        'status_page', f'waiting up to {wait_s:.0f} s for a last scrape'
      )
      with contextlib.suppress(KeyboardInterrupt):
        self.board.scrapes.wait(wait_s)

  def close(self) -> None:
    if self._server is not None:
      self._server.close()
      self._server = None


_page = contextvars.ContextVar[_Page | None]('page', default=None)
_EXIT_INTERRUPTED = 128 + signal.SIGINT


def _outcome(code: int) -> Outcome:
  if code == _EXIT_INTERRUPTED and process.received[:1] != [signal.SIGTERM]:
    return Outcome.INTERRUPTED
  if code in (_EXIT_INTERRUPTED, 128 + signal.SIGTERM):
    return Outcome.TERMINATED
  return Outcome.FAILED if code else Outcome.COMPLETE


def monitored(
  metrics: MetricsOptions | None,
  workdir: locations.Location,
  command: Callable[[], int],
) -> int:
  """Runs a command that trains, and lets Prometheus see its start and its end.

  Args:
    metrics: Has the address of the page, or is None if the start is not shown.
    workdir: The run directory or its URL.
    command: Returns the exit code, which is also the result.
  """
  if _page.get() is not None:
    return command()
  page = _Page()
  token = _page.set(page)
  process.received.clear()
  code = 1
  try:
    if metrics is not None and metrics.status_port > 0:
      page.show_start(metrics, workdir)
    code = command()
  except KeyboardInterrupt:
    code = _EXIT_INTERRUPTED
    raise
  finally:
    _page.reset(token)
    with contextlib.closing(page):
      page.end(_outcome(code))
  return code


@contextlib.contextmanager
def serving(
  run: RunConfig,
  workdir: pathlib.Path,
  look: Callable[[], Mapping[int, Any]] | None = None,
) -> Iterator[None]:
  """The status page of a run, until the block or else `monitored` ends.

  Args:
    run: its configuration.
    workdir: its folder; gets the address of the page.
    look: see `Board`.

  Raises:
    UserError: the configured address cannot be had.
  """
  metrics = run.metrics
  page = _page.get() or _Page()
  page.owned = workdir
  outcome_lib.record(workdir, Outcome.RUNNING)
  if metrics.status_port == OFF:
    yield
    return
  board = Board(workdir, look, shown(workdir), may_rebuild=False)
  server = page.show(board, workdir, metrics)
  address_file = RunDir(workdir).status_address
  try:
    logs.tell('status_page', address_text(server, metrics.status_address))
    with contextlib.suppress(OSError):  # a full disk ends no run
      disk.write_atomic(address_file, server.url)
    yield
  finally:
    if page is not _page.get() or process.received[:1] == [signal.SIGTERM]:
      page.close()  # A successor may start before this process has ended.
    with contextlib.suppress(OSError):
      address_file.unlink(missing_ok=True)
      board.save_counters()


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
      if island < 0 or not x.report.step:
        continue
      rate = (
        x.report.tokens / x.report.step / x.speed.step_time_s
        if x.speed.step_time_s
        else None
      )
      rows[island] = {
        't_s': x.report.reported_at,
        'state': x.report.state,
        'step': x.report.step,
        'loss': x.report.loss,
        'tokens_per_s': rate,
      }
    return rows

  return look


def _require_run(workdir: pathlib.Path) -> None:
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


def print_folder(workdir: pathlib.Path) -> int:
  """`status --text`: prints the state of a run once. Raises UserError."""
  _require_run(workdir)
  _, progress = monitoring.follow(serialization.load(workdir), workdir)
  console.Console(highlight=False).print(
    progress.status_line(), progress.render(), sep='\n', markup=False
  )
  return 0


def serve_folder(workdir: pathlib.Path, host: str, port: int) -> int:
  """`status`: the page of a run folder, until Ctrl-C.

  Raises:
    UserError: it is no run folder, or the address cannot be had.
  """
  _require_run(workdir)
  board = Board(workdir, name=shown(workdir.absolute()))
  board.latest()  # A missing cache is rebuilt here, with a progress bar.
  server = open_server(board, workdir, host, port, '--port')
  print(address_text(server, host), flush=True)  # noqa: T201
  try:
    while True:
      time.sleep(LOOK_EVERY_S)
  finally:
    server.close()
