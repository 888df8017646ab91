"""The `evaluate` and `sample` verbs, which use a run's saved model."""

from collections.abc import Sequence
import contextlib
import dataclasses
import json
import math
import os
import pathlib
import sys
from typing import cast

from absl import flags

from diloco_jax.cli import parser
from diloco_jax.config import model_record
from diloco_jax.config import overrides
from diloco_jax.config import tasks
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import options as data_options
from diloco_jax.data import provenance
from diloco_jax.data.options import DataOptions
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.host.fs import locations
from diloco_jax.migrations import readers
from diloco_jax.roles import evaluator as evaluator_role
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs import loading
from diloco_jax.runs.corpus import data_check
from diloco_jax.runs.corpus import island_data
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.corpus.reader import Reader


def evaluate(
  workdir: locations.Location,
  *,
  data: str | None = None,
  field: str | None = None,
  tokens: int | None = None,
  step: int | str | None = None,
  tokenizer: str | None = None,
) -> dict[str, float]:
  """Measures a run's newest saved model on held-out data.

  Args:
    workdir: The run directory, or its URL.
    data: Replaces the run's sources. All of it is measured, unless it has files
      of a held-out split or the run has trained on it.
    field: Replaces the run's `data.field`.
    tokens: The most tokens to measure; 0 means all, and None means the run's
      `metrics.final_eval_tokens`.
    step: Selects a milestone instead of the newest model.
    tokenizer: That of the run's token files, if the run has not named it.

  Returns:
    The loss, the task's metrics and the number of tokens. For a causal language
    model, also the perplexity.

  Raises:
    UserError: The run or its data cannot be read.
  """
  workdir = loading.model_folder(workdir, step)
  run = evaluator_role.as_measured(loading.configuration(workdir))
  run = loading.with_tokenizer(run, workdir, tokenizer)
  trained_on = run.data
  if data is not None:
    run = _with_data(run, data)
  if field is not None:
    if not isinstance(run.data, DataOptions):
      raise UserError([Problem('--field', field, 'none for images', '')])
    run = overrides.with_own_fields(run, [('data.field', json.dumps(field))])
  if data and isinstance(trained_on, DataOptions):
    if _is_unseen(run, trained_on, workdir):
      run = _holding_out_everything(run)
  if not extensions.is_path(run.task):
    # One process measures; data_parallel would multiply its batch by `islands`.
    run = dataclasses.replace(run, islands=1)
  task = assembly.make_task(run)
  island_data.refuse_demo(workdir, task, 'to evaluate on', 'pass --data')
  trained = loading.load(workdir, task, step=step)
  found = preparation.prepare(task)
  if found is not None and data is not None:
    data_check.refuse_bytes(model_record.read(workdir), found)
  if found is not None and data is None and field is None:
    recorded = provenance.fingerprint(RunDir(workdir).provenance)
    data_check.compare('the evaluation', found, recorded)
  if not overrides.has_sites(run):  # Their files may be gone.
    task = assembly.with_workers(run, task)
  trainer = assembly.make_measurer(
    assembly.without_optimizer(run), task, beside=True, workdir=workdir
  )
  if tokens is None:
    tokens = run.metrics.final_eval_tokens
  measured = evaluator_role.measure(
    trainer, task, trained.params, tokens, _say, trained.state
  )
  if run.task == tasks.LANGUAGE_MODEL:
    loss = measured['loss']
    measured['perplexity'] = math.inf if loss > 700 else math.exp(loss)
  return measured


def _holding_out_everything(run: RunConfig) -> RunConfig:
  own = cast(DataOptions, run.data)
  reader = own.reader if own.reading.uses_token_cache else readers.NEWEST
  whole = dataclasses.replace(
    own, eval_path=data_options.EVERYTHING, reader=reader
  )
  return dataclasses.replace(run, data=whole)


def _is_unseen(
  run: RunConfig, trained_on: DataOptions, workdir: pathlib.Path
) -> bool:
  """Returns whether `run.data` is text that the run has not trained on."""
  text = Reader(assembly.make_task(run)).text
  paths = {
    os.path.realpath(x.options.path) for x in data_options.sources(trained_on)
  }
  if text is None or os.path.realpath(run.data.path) in paths:
    return False
  recorded = provenance.fingerprint(RunDir(workdir).provenance)
  with contextlib.suppress(UserError):  # It may be too small to be split.
    return recorded is None or text.fingerprint() != recorded.digest
  return True


def _with_data(run: RunConfig, path: str) -> RunConfig:
  """Returns `run` with another source, and none of the old one's splits."""
  data = dataclasses.replace(run.data, path=path)
  if isinstance(data, DataOptions):
    data = dataclasses.replace(
      data, mixture='', eval_path='', split='', limit=0
    )
  return dataclasses.replace(run, data=data)


def _say(text: str) -> None:
  sys.stderr.write(f'{text}\n')


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  loading.name_code(args.workdir, parser.settings(args))
  metrics = evaluate(
    args.workdir,
    data=args.data,
    field=args.field,
    tokens=args.tokens,
    step=args.step,
    tokenizer=args.tokenizer,
  )
  for name in dict.fromkeys(('loss', 'perplexity', 'accuracy', *metrics)):
    if name in metrics and name not in ('tokens', 'capped'):
      print(f'{name}: {metrics[name]:.4f}')  # noqa: T201
  print(f'tokens: {int(metrics["tokens"])}')  # noqa: T201
  return 0
