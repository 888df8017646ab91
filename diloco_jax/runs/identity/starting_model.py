"""Digests the model from which a run starts.

A model on the Hub has no digest, because the run's settings hold its pinned commit.

A run may store one model as an export and in several checkpoints, whose files differ.
The digest of a checkpoint therefore begins with its name and a colon.
"""

import functools
import hashlib
import pathlib

import xxhash

from diloco_jax.config import pretrained
from diloco_jax.config.parent import Parent
from diloco_jax.host.fs import hub
from diloco_jax.host.fs import locations
from diloco_jax.run_dir import BEST
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.saved_models import saved_states
from diloco_jax.telemetry.analysis import summary


@functools.cache
def _content(file: pathlib.Path, version: tuple[int, int]) -> bytes:
  del version  # It is only a key of the cache.
  with file.open('rb') as opened:
    return hashlib.file_digest(opened, xxhash.xxh3_128).digest()


def _of_files(folder: pathlib.Path) -> str:
  # Git and the Hub record times in hidden files.
  shown = sorted(folder.glob('[!.]*')) or [folder]
  files = [y for x in shown for y in (x, *sorted(x.rglob('*'))) if y.is_file()]
  found = [_content(x, (x.stat().st_size, x.stat().st_mtime_ns)) for x in files]
  return xxhash.xxh3_128_hexdigest(b''.join(found)) if found else ''


def _folder_in_run(run: RunDir, step: int | str | None) -> pathlib.Path | None:
  """Returns the folder with a run's model of a step, or with its newest one."""
  if step == BEST:
    return run.best
  if step is not None and (run.milestones / str(step)).exists():
    return run.milestones / str(step)
  if step is None and summary.stored(run.root).get('status') == summary.OK:
    return run.model
  states = saved_states.listed(run.root)
  if step is None and not states:
    return run.model
  wanted = states[-1].step if step is None else step
  # The exported model precedes a checkpoint of its step, and outlasts it.
  return next((x.path for x in states if x.step == wanted), None)


def digest(source: str) -> str:
  """Returns the digest of a model's files, or of their entries in a bucket's manifest.

  Args:
    source: A value of `init_from`, `branch_from` or `lora.adapter`.

  Returns:
    The digest, or '' if the model is missing, on the Hub or in an island's folder.
  """
  if hub.is_hub(source):
    return ''
  location, step = Parent.of(source)
  if locations.is_url(location):
    from diloco_jax.bucket import reading as bucket_reading

    return bucket_reading.model_digest(location, step)
  run = RunDir(location)
  if not pretrained.is_run(run.root):
    return _of_files(pathlib.Path(source).expanduser())
  folder = _folder_in_run(run, step)
  if folder is None or not (found := _of_files(folder)):
    return ''
  is_checkpoint = folder.is_relative_to(run.checkpoints)
  return f'{folder.name}:{found}' if is_checkpoint else found


def are_comparable(one: str, other: str) -> bool:
  """Returns whether two digests could only differ because the model does."""
  is_same_copy = one.rpartition(':')[0] == other.rpartition(':')[0]
  return bool(one and other) and is_same_copy
