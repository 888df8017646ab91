"""Replaces the paths of the syncer's machine with a participant's own files."""

from collections.abc import Callable, Iterator, Mapping
import contextlib
import dataclasses
import glob
import os
import pathlib
import shutil
import tempfile

from diloco_jax.config import model_record
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import provenance
from diloco_jax.data.options import DataOptions
from diloco_jax.data.text import tokenizer
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.host.fs import deferred
from diloco_jax.host.fs import disk
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.directory import code
from diloco_jax.runs.directory import task_object
from diloco_jax.runs.saved_models import warm_start
from diloco_jax.sites import supplies
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs

# A participant may name its own copy of these; it is compared by content.
SETTINGS = ('init_from', 'data.tokenizer')


def without_missing_paths(
  run: RunConfig, given: Mapping[str, str]
) -> RunConfig:
  """Drops the syncer's cache and held-out files if they do not exist here."""
  if not isinstance(data := run.data, DataOptions):
    return run
  cache = os.path.abspath(os.path.expanduser(data.cache_dir))
  if ':' not in data.cache_dir and not os.path.isdir(os.path.dirname(cache)):
    data = dataclasses.replace(data, cache_dir='')
  held_out = os.path.expanduser(data.eval_path)
  is_here = os.path.exists(held_out) or glob.glob(held_out, recursive=True)
  # With the run's own source, dropping them would change the training split.
  has_own = 'data.path' in given or 'data.mixture' in given
  if has_own and held_out and ':' not in held_out and not is_here:
    logs.remark(
      'files', f"the run's data.eval_path, {held_out}, is not used here"
    )
    data = dataclasses.replace(data, eval_path='')
  return dataclasses.replace(run, data=data)


@contextlib.contextmanager
def supplied(
  run: RunConfig,
  given: Mapping[str, str],
  ask: Callable[[str], str],
  workdir: pathlib.Path | None,
) -> Iterator[pathlib.Path]:
  """Yields a folder with the syncer's files, and makes this process use them.

  Raises:
    UserError: A copy that `given` names differs from the run's.
  """
  name = getattr(run.data, 'tokenizer', '')
  own = given.get('data.tokenizer', name)

  def copies(file: str) -> list[pathlib.Path]:
    kept = [RunDir(workdir).provenance / file] if workdir else []
    return [*kept, pathlib.Path(own, file.partition('/')[2])]

  with contextlib.ExitStack() as stack:
    folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
    if name or run.init_from or run.branch_from:
      supplies.fetch(ask, folder, copies)
    copy = provenance.tokenizer_copy(folder)
    if own != name:
      _check_tokenizer(own, copy)
    if copy is not None:
      stack.enter_context(tokenizer.replaced(name, copy))
      logs.remark(
        'files',
        "using the syncer's tokenizer, chat template and model configuration "
        'instead of any local files',
      )
    if (base := given.get('init_from', run.init_from)) != run.init_from:
      if not run.init_from:
        got = f'{base}, but the run does not start from a checkpoint'
        raise UserError([Problem('--config.init_from', got, '', 'omit it')])
      if not run.checkpoint.frozen_digest:
        logs.remark(
          'files', f'{base} is not read: the syncer sends all weights'
        )
      stack.enter_context(warm_start.replaced(run.init_from, base))
    yield folder


def _check_tokenizer(own: str, copy: pathlib.Path | None) -> None:
  tokenizer.load(own)
  if not (own and copy) or tokenizer.digest(own) != tokenizer.digest(str(copy)):
    got, fix = f"{own}, which differs from the run's", 'the syncer supplies it'
    raise UserError([Problem('--config.data.tokenizer', got, 'nothing', fix)])


def record(
  run: RunConfig,
  task: Task,
  workdir: pathlib.Path,
  files: pathlib.Path,
  run_id: str,
) -> bool:
  """Adds what `export`, `load` and `init_from` need to an island's checkpoints.

  Returns:
    False if nothing was written, because this is the syncer's own directory.

  Raises:
    UserError: The folder is another run's, or the base model is not the run's.
  """
  run_dir = RunDir(workdir)
  run_dir.runtime.mkdir(parents=True, exist_ok=True)
  with run_dir.edit_lock.open('a') as lock:  # Islands may share a folder.
    disk.lock_if_possible(lock.fileno())
    if not run_dir.joined.exists():
      if run_dir.config.exists():
        return False
    elif run_dir.joined.read_text('utf-8') != run_id:
      if any(run_dir.checkpoints.glob('*/*')):
        got = 'the checkpoints of another run'
        raise UserError([Problem(f'--workdir={workdir}', got, 'a new one', '')])
      for path in (run_dir.frozen, run_dir.provenance):
        deferred.delete(path)
    disk.write_atomic(run_dir.joined, run_id)
    shutil.copytree(files, run_dir.provenance, dirs_exist_ok=True)
    name = getattr(run.data, 'tokenizer', '')
    provenance.record(
      run_dir.provenance, data=run.data, tokenizer_path=name, base=None
    )
    text = Reader(task).text
    has_ids = text is not None and text.undeclared_tokens()[0]
    own = model_record.of_stage(run)._replace(has_token_ids=has_ids)
    model_record.extend(workdir, own)
    if not run_dir.frozen.exists():
      assembly.store_frozen(run, task, workdir)
    given = tuple(x for x in run.given if x in schema.GIVEN_PATHS)
    run = dataclasses.replace(run, given=given)
    # Commands import what a folder names, so the syncer's own code is left out.
    run = dataclasses.replace(
      run,
      outer=dataclasses.replace(
        run.outer, rule=_built_in(run.outer.rule, 'nesterov')
      ),
      sync=dataclasses.replace(
        run.sync, merge=_built_in(run.sync.merge, 'mean')
      ),
    )
    code.record(run, workdir)
    task_object.record(run, task, workdir)
    serialization.save(run, workdir)
  return True


def _built_in(name: str, otherwise: str) -> str:
  return otherwise if extensions.is_path(name) else name
