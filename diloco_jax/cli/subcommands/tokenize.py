"""The `tokenize` subcommand, which prepares a corpus ahead of training."""

from collections.abc import Iterator, Sequence
import dataclasses
import itertools
import pathlib
import shlex

from absl import flags

from diloco_jax.cli import parser
from diloco_jax.config import conversion
from diloco_jax.config.schema import RunConfig
from diloco_jax.data import options
from diloco_jax.data import provenance
from diloco_jax.data.options import DataOptions
from diloco_jax.data.samples import Lease
from diloco_jax.data.text import examples
from diloco_jax.data.text import text_data
from diloco_jax.data.text import token_cache
from diloco_jax.data.text import tokenizer
from diloco_jax.data.text import tokenizer_training
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.runs.corpus import preparation
from diloco_jax.telemetry import logs


def tokenize(run: RunConfig, out: pathlib.Path) -> str:
  """Writes the tokens of a run's text to `out`.

  Each source of a mixture gets a subfolder with its name.

  Returns:
    The flags that make a run of this configuration read the result.

  Raises:
    UserError: The configuration names no text, or the text cannot be used.
  """
  data = _text_options(run)
  written = []
  prepared = []
  for source in options.sources(data):
    folder = str(out.absolute() / source.name)
    _check_kept_tokenizer(pathlib.Path(folder), data.tokenizer)
    with preparation.progress_bar() as show:
      manifest = token_cache.prepare(
        source.options,
        vocab=getattr(run.model, 'vocab', None),
        out=folder,
        progress=show,
      )
    if provenance.tokenizer_copy(pathlib.Path(folder)) is None:
      provenance.copy_tokenizer(pathlib.Path(folder), data.tokenizer)
    logs.remark('data', f'data: {manifest.summary}')
    prepared.append((source.options, manifest))
    written.append(source._replace(options=DataOptions(path=folder)))
  for line in text_data.source_warnings(prepared):
    logs.tell(logs.WARNING, line)
  settings = {'path': str(out.absolute())}
  if data.mixture:
    settings = {'mixture': options.to_mixture(written, DataOptions())}
  plain = dataclasses.asdict(DataOptions())
  settings |= {x: plain[x] for x in options.SOURCE_SETTINGS if getattr(data, x)}
  return ' '.join(
    f'--config.data.{k}={shlex.quote(str(x))}' for k, x in settings.items()
  )


def _check_kept_tokenizer(folder: pathlib.Path, name: str) -> None:
  kept = provenance.tokenizer_copy(folder)
  if kept and tokenizer.digest(str(kept)) not in tokenizer.digests(name):
    got, fix = 'another tokenizer', 'delete it, or choose another folder'
    raise UserError([Problem(str(kept), got, 'an empty folder', fix)])


def _with_trained_tokenizer(run: RunConfig) -> RunConfig:
  data, flag = _text_options(run), tokenizer_training.FLAG
  if data.tokenizer or run.init_from or run.branch_from:
    got = 'a config that already has a tokenizer'
    expected = 'raw text, and no data.tokenizer, init_from or branch_from'
    raise UserError([Problem(flag, got, expected, '')])
  vocab = getattr(run.model, 'vocab', 0)
  logs.remark('data', f'training a tokenizer of up to {vocab:,} tokens')
  file = tokenizer_training.train(data, vocab)
  size = tokenizer.load(str(file)).size
  cause = ', because the text allows no more' if size < vocab else ''
  logs.remark('data', f'the tokenizer has {size:,} tokens{cause}')
  data = dataclasses.replace(data, tokenizer=str(file))
  return dataclasses.replace(run, data=data)


def show(run: conversion.AnyConfig, count: int) -> Iterator[str]:
  """Yields training examples as text, with the supervised part marked."""
  run = conversion.resolved(run)
  data = dataclasses.replace(_text_options(run), batch=1)
  text = text_data.TextData(data, getattr(run.model, 'vocab', 2**30))
  with preparation.progress_bar() as progress:
    lines = text.prepare(progress)
  for line in lines:
    logs.remark('data', f'data: {line}')
  for line in text.warnings():
    logs.tell(logs.WARNING, line)
  known = tokenizer.load(data.tokenizer)
  batches = text.training(Lease(0, 1, 0, -1), run.seed)
  found = (x for batch in batches for x in examples.marked(known, batch))
  for number, example in enumerate(itertools.islice(found, count), start=1):
    yield f'--- example {number}\n{example}'


def _text_options(run: RunConfig) -> DataOptions:
  data = run.data
  if not isinstance(data, DataOptions):
    problem = Problem('task', run.task, 'a task that trains on text', '')
  elif not data.path and not data.mixture:
    fix = 'the default corpus needs no preparation'
    problem = Problem('data.path', 'nothing', 'the text to tokenize', fix)
  else:
    return data
  raise UserError([problem])


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  run = parser.planned_run(args)
  if args.out is None and not args.show:
    fix = 'for example --out=tokens, or --show=3'
    raise UserError([Problem('--out', 'nothing', 'a value', fix)])
  if args.train_tokenizer:
    run = _with_trained_tokenizer(run)
  for example in show(run, args.show) if args.show else ():
    print(example)  # noqa: T201
  if args.out is not None:
    print(f'train with {tokenize(run, args.out)}')  # noqa: T201
  return 0
