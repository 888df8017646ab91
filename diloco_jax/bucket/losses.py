"""Says what a run has lost when it is restored from a store."""

import contextlib
import datetime
import pathlib

from diloco_jax.bucket.manifest import Manifest
from diloco_jax.run_dir import PROGRAM
from diloco_jax.run_dir import SYNCER
from diloco_jax.run_dir import RunDir
from diloco_jax.telemetry import jsonl
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.event_log import tape


def global_step(folder: pathlib.Path) -> int | None:
  """Returns the global step in the syncer's newest row of metrics, if any."""
  with contextlib.suppress(ValueError, LookupError, TypeError):
    return int(jsonl.last_rows(RunDir(folder).syncer_metrics)[0]['global_step'])
  return None


def _held(run_dir: RunDir) -> dict[int, tuple[int, str]]:
  """Returns the merge count and digest of each fragment in the newest snapshot."""
  from diloco_jax.storage.checkpoints import Stored  # It imports JAX.

  for path in run_dir.newest_checkpoints(SYNCER):
    with contextlib.suppress(ValueError):
      held = enumerate(Stored(path).document['held'])
      return {p: (merges, digest) for p, (_, merges, digest) in held}
  return {}


def saved_step(folder: pathlib.Path) -> int:
  """Returns the global step of the newest snapshot or model in the folder."""
  run_dir = RunDir(folder)
  held, path = _held(run_dir), run_dir.syncer_tape
  saved = max(
    (int(x.name) for x in run_dir.newest_checkpoints(PROGRAM)), default=0
  )
  with contextlib.suppress(OSError, ValueError):  # A resume reports these.
    for line in tape.iterate_recent(path):
      if line['kind'] == 'exported' and run_dir.model.exists():
        saved = max(saved, line['global_step'])
    saved = max(saved, tape.step_of(tape.iterate_backwards(path), held) or 0)
  return saved


def report(
  url: str, folder: pathlib.Path, head: Manifest, last_step: int | None
) -> None:
  """Says which upload was restored, and what came after it.

  Args:
    url: The part that was restored.
    folder: Its local run directory.
    head: The last manifest of the previous owner.
    last_step: The global step in the last heartbeat of that owner.
  """
  when = datetime.datetime.fromtimestamp(head.wall_s, datetime.UTC)
  text = f'restored {url} from its upload of {when:%Y-%m-%d %H:%M:%S} UTC'
  if head.released:
    logs.tell('restored', text)
    return
  text += f'; what the process on {head.host} wrote after that is lost'
  fields = {}
  if RunDir(folder).syncer_tape.exists():
    saved = saved_step(folder)
    reached = max(last_step or 0, global_step(folder) or 0, saved)
    fields = {'saved_step': saved, 'reached_step': reached}
    text += (
      f'. The run had reached at least global step {reached}, and the newest '
      f'complete snapshot is of step {saved}; the steps in between are lost '
      'unless an island holds them'
    )
  logs.tell(logs.WARNING, text, fields)
