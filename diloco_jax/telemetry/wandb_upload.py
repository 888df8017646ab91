"""Sends a run directory's metrics to Weights & Biases as they are written.

This is a process of its own, which `launch.tracking` starts. It only reads the
JSONL files, so the service cannot delay training. It finishes when its standard
input closes.
"""

from collections.abc import Iterator
import contextlib
import json
import pathlib
import secrets
import select
import sys

import wandb

from diloco_jax import run_dir
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import disk
from diloco_jax.telemetry import jsonl

POLL_S = 2.0


class Upload:
  """One W&B run, continued from where an earlier upload stopped."""

  def __init__(
    self, workdir: pathlib.Path, project: str, others: str = ''
  ) -> None:
    """`others` is a run directory with the metrics of other machines."""
    self._others = run_dir.RunDir(pathlib.Path(others)) if others else None
    self._paths = run_dir.RunDir(workdir)
    config = json.loads(self._paths.config.read_text('utf-8'))['config']
    self._shards: int = config['sync'].get('shards', 1)
    self._project, self._id = project, secrets.token_hex(8)
    self._sent: dict[str, int] = {}  # Bytes of each participant's file.
    with contextlib.suppress(FileNotFoundError):
      stored = json.loads(self._paths.wandb.read_text('utf-8'))
      if stored['project'] == project:
        self._id, self._sent = stored['id'], stored['sent']
    self._tails: dict[str, jsonl.LineTail] = {}
    self._save()
    self._run = wandb.init(
      project=project,
      id=self._id,
      name=workdir.resolve().name,
      resume='allow',
      dir=workdir,
      # The command line, code and console of this process are not the run's.
      settings=wandb.Settings(
        console='off', disable_git=True, save_code=False, x_disable_meta=True
      ),
    )
    self._run.config.update(  # type: ignore[no-untyped-call]
      config, allow_val_change=True
    )

  def _save(self) -> None:
    self._sent |= {who: tail.offset for who, tail in self._tails.items()}
    state = {'id': self._id, 'project': self._project, 'sent': self._sent}
    disk.write_atomic(self._paths.wandb, json.dumps(state) + '\n')

  def _files(self) -> Iterator[tuple[str, pathlib.Path]]:
    others = self._others.metrics_files() if self._others else {}
    yield from (others | self._paths.metrics_files()).items()
    for shard in range(1, self._shards):
      yield f'syncer_{shard}', self._paths.shard(shard).syncer_metrics

  def _tail(self, who: str, path: pathlib.Path) -> jsonl.LineTail:
    if who not in self._tails:
      self._tails[who] = jsonl.LineTail(path, offset=self._sent.get(who, 0))
      axis = 'step' if who.startswith('island') else 'global_step'
      self._run.define_metric(f'{who}/*', step_metric=f'{who}/{axis}')
    return self._tails[who]

  def send(self) -> bool:
    """Logs the rows that are new, and returns whether there were any."""
    found = False
    for who, path in self._files():
      try:
        lines = self._tail(who, path).poll()
      except deferred.UnavailableError:  # The launcher is about to fetch them.
        continue
      for line in lines:
        found = True
        with contextlib.suppress(jsonl.MalformedLineError):
          row = jsonl.decode_line(line, path, 0)
          self._run.log(
            {f'{who}/{k}': x for k, x in row.items() if type(x) in (int, float)}
          )
    if found:
      self._save()
    return found

  def finish(self) -> None:
    """Logs the remaining rows and the summary, and waits for the service."""
    while self.send():
      pass
    summary = {}
    with contextlib.suppress(FileNotFoundError):
      # That of an earlier part of the run would hide a failure of this one.
      written = self._paths.summary.stat().st_mtime_ns
      if written >= self._paths.started.stat().st_mtime_ns:
        summary = json.loads(self._paths.summary.read_text('utf-8'))
    self._run.summary.update(summary)
    self._run.finish(exit_code=0 if summary.get('status') == 'ok' else 1)


def main(workdir: str, project: str, others: str = '') -> None:
  upload = Upload(pathlib.Path(workdir), project, others)
  while not select.select([sys.stdin], [], [], POLL_S)[0]:
    upload.send()
  upload.finish()


if __name__ == '__main__':
  main(*sys.argv[1:])
