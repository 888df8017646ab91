"""The `evaluate` and `sample` verbs, which use a run's saved model."""

from collections.abc import Iterable, Iterator
import contextlib
import dataclasses
import json
import math
import os
import pathlib
import sys
from typing import cast

import jax

from diloco_jax import extensions
from diloco_jax.config import model_record
from diloco_jax.config import overrides
from diloco_jax.config import tasks
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import chat_template
from diloco_jax.data import options as data_options
from diloco_jax.data import provenance
from diloco_jax.data import tokenizer as tokenizer_lib
from diloco_jax.data.inputs.base import Message
from diloco_jax.data.options import DataOptions
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.fs import locations
from diloco_jax.migrations import readers
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs import loading
from diloco_jax.runs.corpus import data_check
from diloco_jax.runs.corpus import island_data
from diloco_jax.runs.corpus import preparation
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runtimes.roles import evaluator as evaluator_role
from diloco_jax.tasks import language_model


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


def _language_model(
  workdir: pathlib.Path, tokenizer: str | None
) -> language_model.LanguageModelTask:
  run = loading.with_tokenizer(
    loading.configuration(workdir), workdir, tokenizer
  )
  task = loading.language_model(run, 'sample')
  if model_record.lacks_tokenizer(workdir, task.data.tokenizer):
    raise UserError([language_model.UNKNOWN_VOCABULARY])
  return task


def sample(
  workdir: locations.Location,
  prompt: str,
  *,
  tokens: int,
  temperature: float,
  seed: int,
  step: int | str | None = None,
  tokenizer: str | None = None,
) -> str:
  """Returns the prompt and the continuation that a run's model writes.

  Raises:
    UserError: The run holds no causal language model, or the prompt no token.
  """
  workdir = loading.model_folder(workdir, step)
  task = _language_model(workdir, tokenizer)
  known = tokenizer_lib.load(task.data.tokenizer)
  # Bytes of the command line that are not UTF-8 arrive as surrogates.
  is_text = prompt.encode(errors='replace').decode() == prompt
  if not is_text or not [
    *tokenizer_lib.prefix(known),
    *known.encode([prompt])[0],
  ]:
    expected = 'UTF-8 text of at least one token'
    raise UserError([Problem('--prompt', ascii(prompt), expected, '')])
  return task.generate(
    loading.load(workdir, task, step=step).params,
    prompt,
    tokens,
    jax.random.key(seed),
    temperature=temperature,
    context=loading.sampling_length(workdir, task),
    stop_at_end=True,
  )


def chat(
  workdir: locations.Location,
  questions: Iterable[str],
  *,
  tokens: int,
  temperature: float,
  seed: int,
  step: int | str | None = None,
  system: str | None = None,
  tokenizer: str | None = None,
) -> Iterator[str]:
  """Yields the answer of a run's model to each question of one conversation.

  Args:
    workdir: The run directory or its URL.
    questions: The user's messages, in order.
    tokens: The largest number of tokens in an answer.
    temperature: The sampling temperature; 0 takes the most likely token.
    seed: The seed of the sampling.
    step: A milestone or 'best'. The default is the newest model.
    system: The system message, if any.
    tokenizer: That of the run's token files, if the run has not named it.

  Raises:
    UserError: The run holds no causal language model with a chat template.
  """
  workdir = loading.model_folder(workdir, step)
  task = _language_model(workdir, tokenizer)
  template = chat_template.load(
    task.data.tokenizer, task.data.chat_template, '--chat'
  )
  known, params = (
    template.tokenizer,
    loading.load(workdir, task, step=step).params,
  )
  stops = [x for x in (known.end, *template.stop_tokens) if x is not None]
  messages: list[Message] = (
    [{'role': 'system', 'content': system}] if system else []
  )
  for number, question in enumerate(questions):
    if question.encode(errors='replace').decode() != question:
      raise UserError([Problem('--prompt', ascii(question), 'UTF-8 text', '')])
    messages.append({'role': 'user', 'content': question})
    written = task.continue_tokens(
      params,
      template.prompt(messages),
      tokens,
      jax.random.fold_in(jax.random.key(seed), number),
      temperature=temperature,
      context=loading.sampling_length(workdir, task),
      stops=stops,
    )
    text = known.decode([x for x in written if x not in stops])
    answer = text.partition(template.end_of_turn)[0].strip()
    messages.append({'role': 'assistant', 'content': answer})
    yield answer


def _say(text: str) -> None:
  sys.stderr.write(f'{text}\n')
