"""Fills in the settings that depend on a run's data or on its base's weights."""

import dataclasses
import math
import pathlib
from typing import TYPE_CHECKING, NamedTuple

from diloco_jax.config import overrides
from diloco_jax.config import resume
from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import options
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.protocol import branch_point
from diloco_jax.protocol import mixing
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.saved_models import branch_start
from diloco_jax.runs.saved_models import warm_start
from diloco_jax.tasks import built_in
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.event_log import tape
from diloco_jax.telemetry.jsonl import Row

if TYPE_CHECKING:
  from diloco_jax.tasks.text import TextTask


def settled(
  run: RunConfig,
  workdir: pathlib.Path | None,
  task: Task | None = None,
  *,
  has_islands: bool = True,
) -> RunConfig:
  """Returns `run` with its branch point, its length and its trained token rows.

  Args:
    run: The configuration.
    workdir: A run that is resumed there keeps its rows.
    task: A task object, which cannot be given more rows.
    has_islands: False for a syncer, whose islands may bring the data.
  """
  run = branch_start.pinned(run, workdir)
  is_new = workdir is None or not RunDir(workdir).config.exists()
  if (
    is_new
    and not run.branch_from
    and run.lora.rank
    and run.lora.tokens == 'auto'
    and not warm_start.is_from_run(run)
  ):
    run = _with_rows(run, task)
  return with_epochs(run, workdir, task, has_islands=has_islands)


def with_epochs(
  run: RunConfig,
  workdir: pathlib.Path | None = None,
  task: Task | None = None,
  *,
  has_islands: bool = True,
) -> RunConfig:
  """Returns `run` with the steps of its `data.epochs`; see `settled`."""
  if not getattr(run.data, 'epochs', 0):
    return run
  is_new = workdir is None or not RunDir(workdir).config.exists()
  made = task or assembly.make_task(run)
  is_counted = (resume.resumed(run, workdir) if workdir else run).counts_epochs
  try:
    corpora = _corpora(run, made, has_islands)
  except (UserError, OSError):
    if has_islands or not is_counted:
      raise
    return run  # Only the islands have the files.
  if corpora and is_counted:
    return _with_length(run, _estimated_steps(run, corpora))
  if corpora:
    return _with_length(
      run, _fixed_steps(run, corpora, None if is_new else workdir)
    )
  is_declared = Reader(made).is_declared
  if is_counted and not has_islands and is_declared:
    return run
  got = f'{_epochs(run):g}, without text data on this machine to count'
  fix = 'set data.path, or pass --config.steps'
  if not is_declared:
    got = f'{_epochs(run):g}, for a task that makes its own batches'
    fix = 'give it the method describe_data, or pass --config.steps'
  raise UserError([Problem('data.epochs', got, '', fix)])


def _with_rows(run: RunConfig, task: Task | None) -> RunConfig:
  assert isinstance(run.data, options.DataOptions)
  from diloco_jax.data.text import chat_template

  try:
    template = chat_template.load(run.data.tokenizer, run.data.chat_template)
  except UserError:  # Chat data will report it, and text needs none.
    return run
  made = task or assembly.make_task(run)
  if getattr(made, 'lora', None) != run.lora:  # `warm_start.check` reports it.
    return run
  base, _ = warm_start.open_base(
    run, made, assembly.model_shapes(made, run.seed)
  )
  from diloco_jax.models.pretrained import untrained

  if not (ids := untrained.tokens(base, sorted(template.special_ids))):
    return run
  names = ' '.join(
    k for k, x in getattr(template.tokenizer, 'added', {}).items() if x in ids
  )
  text, tokens = (
    f'the base model has not learned {names}',
    ','.join(map(str, ids)),
  )
  if task is not None:
    logs.tell(
      logs.WARNING, f'{text}; make your task with lora.tokens={tokens!r}'
    )
    return run
  logs.remark('lora', f'{text}, so their embeddings are trained too')
  return dataclasses.replace(
    run, lora=dataclasses.replace(run.lora, tokens=tokens)
  )


def _configured_rows(run: RunConfig) -> int:
  return sum(
    overrides.of_island(run, k).island_batch for k in range(run.island_count)
  )


class _Corpus(NamedTuple):
  """The data that some of the configured islands share."""

  rows: int
  text: 'TextTask | None'
  keys: tuple[str, ...]  # Of its sources.
  batches: dict[int, int]  # By island.


def _corpora(
  run: RunConfig, task: Task, has_islands: bool = True
) -> list[_Corpus]:
  """Prepares the islands' data. Returns nothing if one of them declares none."""
  found: dict[object, _Corpus] = {}
  if run.has_workers and overrides.has_sites(run):
    task = assembly.with_workers(run, task)
  if not Reader(task).is_declared or not hasattr(run.data, 'epochs'):
    return []
  readers: dict[int, Reader] = {}
  for index, (own, made) in enumerate(assembly.island_tasks(run, task)):
    reader = readers.setdefault(id(made), Reader(made))
    if reader.is_demo:
      return []
    text = reader.pipeline if built_in.is_text(reader.pipeline) else None
    if text is not None:
      with preparation.progress_bar() as show:
        text.prepare(show)
    described = reader.description
    if described is None or reader.origin is None:
      return []
    corpus = found.setdefault(
      reader.origin.sources,
      _Corpus(described.rows, text, reader.origin.keys, {}),
    )
    try:
      corpus.batches[index] = reader.batch_rows
    except Exception:  # A syncer's task may declare rows that it cannot read.
      if has_islands:
        raise
      corpus.batches[index] = own.island_batch
  return list(found.values())


def _epochs(run: RunConfig) -> float:
  return getattr(run.data, 'epochs', 0.0)


def _estimated_steps(run: RunConfig, corpora: list[_Corpus]) -> int:
  """Returns the length of a run whose syncer counts the epochs itself."""
  steps = sum(
    x.rows * len(x.batches) / sum(x.batches.values()) for x in corpora
  )
  return math.ceil(_epochs(run) * steps / run.island_count)


def _fixed_steps(
  run: RunConfig, corpora: list[_Corpus], resumed: pathlib.Path | None
) -> int:
  """Returns the length at which islands that never idle complete the epochs."""
  rows, step = sum(x.rows for x in corpora), run.branch.step
  keys = {key for x in corpora for key in x.keys}
  carried = branch_point.positions(run.branch.ledger).values()
  read: float = sum(sum(x.counts) for x in carried if x.key in keys)
  per_step = sum(sum(x.batches.values()) for x in corpora)
  if resumed is not None and RunDir(resumed).syncer_tape.exists():
    before = serialization.load(resumed)
    saved: Row = {}
    for line in tape.iterate_recent(RunDir(resumed).syncer_tape):
      step = line.get('global_step') or step
      if line['kind'] == mixing.ROWS_READ:
        saved = line
    earlier: float = _configured_rows(before)
    if per_step != _configured_rows(run):  # The task chooses its batch size.
      earlier = per_step * before.islands / run.islands
    read += (step - run.branch.step) * earlier
    # Removed sources no longer count. A program logs this with each checkpoint.
    if saved and (run.is_one_program or keys != set(saved['keys'])):
      step = saved['global_step']
      positions = mixing.from_json(saved['positions'])
      read = sum(sum(x.counts) for x in positions if x.key in keys)
    elif _epochs(before) and serialization.load_changes(resumed):
      # Earlier steps had other sizes.
      read = _epochs(before) * rows - (before.steps - step) * earlier
  left = round((_epochs(run) * rows - read) / per_step, 6)
  return max(1, step + math.ceil(left))


def _with_length(run: RunConfig, steps: int) -> RunConfig:
  inner = run.inner
  if 'inner.total_steps' not in run.given:
    inner = dataclasses.replace(inner, total_steps=steps)
  return dataclasses.replace(run, steps=steps, inner=inner)


def tell_epochs(run: RunConfig, task: Task) -> None:
  """Says how often a new run reads its prepared data."""
  corpora = [] if run.branch_from else _corpora(run, task)
  for corpus in corpora:
    steps = run.steps
    read = steps * sum(corpus.batches.values())
    if run.counts_epochs:
      read = math.ceil(_epochs(run) * corpus.rows)
      steps = math.ceil(read / sum(corpus.batches.values()))
    each = [f'{read / corpus.rows:,.2f} epochs']
    if corpus.text is not None and corpus.text.data.mixture:
      rows = corpus.text.training_rows()
      each = [
        f'{x.weight * read / rows[x.name]:,.2f} epochs of {x.name}'
        for x in options.sources(corpus.text.data)
        if x.weight
      ]
    where = f' on {logs.islands_text(corpus.batches)}' if corpora[1:] else ''
    logs.remark(
      'data', f'length: {steps:,} steps make {", ".join(each)}{where}'
    )
  if run.counts_epochs and len(corpora) > 1:
    logs.remark(
      'data', 'sites with less data idle between steps instead of repeating it'
    )
  elif _epochs(run) and len(corpora) > 1:
    logs.tell(
      logs.WARNING,
      'data.epochs holds only on average over the sites, because islands can idle'
      ' only with the default preset, sync.adopt, sync.stop and sync.shards',
    )
