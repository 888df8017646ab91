"""Runs the upload to Weights & Biases beside a training run."""

from collections.abc import Iterator
import contextlib
import importlib.util
import json
import pathlib
import subprocess
import sys
import threading

from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import heartbeat
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import locations
from diloco_jax.host.fs import mirrors
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import logs

COMMAND = (sys.executable, '-m', 'diloco_jax.telemetry.wandb_upload')
FETCH_S = 60.0  # Between downloads of the metrics that others put in a bucket.
FINISH_S = 120.0  # How long the end of a run waits for the upload.


def check(run: RunConfig) -> None:
  """Raises UserError if the run needs `wandb` and it is not installed."""
  project = run.metrics.wandb_project
  if not project:
    return
  spec = importlib.util.find_spec('wandb')
  # A directory of W&B logs is found too, as a package without an origin.
  if spec is None or spec.origin is None:
    got = f'{project!r}, but the package wandb is not installed'
    fix = "install the extra `wandb` (pip install wandb), or set it to ''"
    raise UserError([Problem('metrics.wandb_project', got, '', fix)])


def _fetch_unsent(run: RunConfig, workdir: pathlib.Path) -> None:
  """Downloads the rows that an earlier machine has written but not sent."""
  run_dir = RunDir(workdir)
  sent = {}
  with contextlib.suppress(FileNotFoundError):
    stored = json.loads(run_dir.wandb.read_bytes())
    if stored['project'] == run.metrics.wandb_project:
      sent = stored['sent']
  shards = {
    f'syncer_{k}': run_dir.shard(k).syncer_metrics
    for k in range(1, run.sync.shards)
  }
  for who, path in (run_dir.metrics_files() | shards).items():
    deferred.require(path, sent.get(who, 0))


def _warn_if_failed(
  process: subprocess.Popen[bytes], log: pathlib.Path
) -> None:
  if process.wait():
    text = f'the upload to Weights & Biases is incomplete; see {log}'
    logs.tell(logs.WARNING, text)


@contextlib.contextmanager
def uploading(run: RunConfig, workdir: pathlib.Path) -> Iterator[None]:
  """Uploads the run's metrics during the block, if the run asks for that."""
  project = run.metrics.wandb_project
  if not project:
    yield
    return
  log = RunDir(workdir).log('wandb')
  url = mirrors.url_behind(workdir)
  others = [str(locations.download(url))] if url else []

  def fetch() -> None:
    if url:
      from diloco_jax.bucket import reading as bucket_reading

      with contextlib.suppress(UserError, OSError):  # It is tried again.
        _fetch_unsent(run, workdir)
        bucket_reading.local(url, bucket_reading.Want.METRICS)

  with log.open('ab') as stream:
    process = subprocess.Popen(
      [*COMMAND, str(workdir), project, *others],
      stdin=subprocess.PIPE,
      stdout=stream,
      stderr=subprocess.STDOUT,
      process_group=0,  # It outlasts Ctrl-C, to send the last rows.
    )
  logs.tell('wandb', f'Weights & Biases project {project}: see {log}')
  watcher = threading.Thread(
    target=_warn_if_failed, args=(process, log), name='wandb', daemon=True
  )
  watcher.start()
  try:
    with heartbeat.repeated(fetch, FETCH_S):
      yield
    fetch()
  finally:
    assert process.stdin is not None
    process.stdin.close()
    try:
      watcher.join(FINISH_S)
    finally:
      process.kill()
      watcher.join()
