"""Reproduces the table of arXiv 2607.03011 at 178 M parameters.

  python -m experiments.studies.published.run --workdir=runs/published

Repeat the command to continue. Flags of the form --config.KEY=VALUE change every row
that reads the setting.
"""

import argparse
from collections.abc import Sequence
import logging
import math
import pathlib
import shutil
import sys

import jax

from diloco_jax import main as main_lib
from diloco_jax.config import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import exiting
from diloco_jax.host import restoring
from diloco_jax.host.fs import locations
from diloco_jax.planner import estimate
from diloco_jax.planner import report
from diloco_jax.runs import assembly
from diloco_jax.training import platforms
from experiments.studies.published import page
from experiments.studies.published import rows as rows_lib
from experiments.studies.published import task
from experiments.studies.published import tokens

TOKENS_PER_PARAMETER = 20
HELD_OUT_TOKENS = 104_857_600
_CPU_FLOPS_MAX = 1e16  # A row would take a day at 100 GFLOP/s.
# These two are estimates, which have not been measured on the real corpus.
_DOWNLOAD_BYTES_PER_TOKEN = 2
_TOKENS_PER_S = 1.3e6  # On two cores.


def _parse(argv: Sequence[str]) -> tuple[argparse.Namespace, rows_lib.Settings]:
  parser = argparse.ArgumentParser(
    description=__doc__,
    formatter_class=argparse.RawDescriptionHelpFormatter,
    allow_abbrev=False,
  )
  add = parser.add_argument
  add('--workdir', required=True, help='the local folder of runs and page')
  add('--tokens', help='the folder of the tokens; by default, WORKDIR/tokens')
  add('--only_tokens', action='store_true', help='train nothing, as on a CPU')
  add('--read_once', action='store_true', help='read no row of data twice')
  add('--decoupled', action='store_true', help='add the decoupled methods')
  add('--train_tokens', type=int, help='by default, 20 for each parameter')
  add('--held_out_tokens', type=int, default=HELD_OUT_TOKENS)
  args, rest = parser.parse_known_args(argv)
  given = {}
  for word in rest:
    name, equals, value = word.partition('=')
    key = name.removeprefix('--config.')
    if key == name or not equals:
      parser.error(f'{word} is neither a flag nor --config.KEY=VALUE')
    if key.startswith(rows_lib.RESERVED):
      parser.error(f'the study itself sets {key}')
    given[key] = value
  args.tokens = args.tokens or f'{args.workdir}/tokens'
  for name in 'workdir', 'tokens':
    locations.require_local(getattr(args, name), f'--{name}')
    setattr(
      args, name, pathlib.Path(getattr(args, name)).expanduser().resolve()
    )
  return args, given


def count_parameters(run: RunConfig) -> int:
  shapes = assembly.param_shapes(assembly.make_task(run), run.seed)
  return sum(x.size for x in jax.tree.leaves(shapes))


def _wanted(
  args: argparse.Namespace, runs: Sequence[RunConfig], parameters: int
) -> dict[str, int]:
  """Returns the tokens of each file. Raises UserError if they are too few."""
  train, run = args.train_tokens, runs[0]
  train = TOKENS_PER_PARAMETER * parameters if train is None else train
  steps = max(x.steps for x in runs) if args.read_once else 1
  fewest = steps * run.island_count * run.island_batch * run.data.sequence
  for flag, count, least in (
    ('--train_tokens', train, fewest),
    ('--held_out_tokens', args.held_out_tokens, run.data.sequence),
  ):
    if count < least:
      raise UserError([Problem(flag, str(count), f'at least {least}', '')])
  return {tokens.TRAIN: train, tokens.HELD_OUT: args.held_out_tokens}


def _check_devices(run: RunConfig, parameters: int) -> None:
  trained = run.steps * run.island_count * run.island_batch * run.data.sequence
  flops = 6 * parameters * trained
  if jax.default_backend() == 'cpu' and flops > _CPU_FLOPS_MAX:
    expected = f'GPUs or TPUs, because a row takes {flops:.1e} FLOPs'
    fix = 'install JAX for them, pass --only_tokens, or shrink the study'
    raise UserError([Problem('devices', 'only a CPU', expected, fix)])


def _bytes_in(folder: pathlib.Path) -> int:
  return sum(x.lstat().st_size for x in folder.rglob('*'))


def _check_disk(needs: Sequence[tuple[pathlib.Path, int]]) -> None:
  """Raises UserError unless the folders can grow by so many bytes together."""
  taken: dict[int, int] = {}
  for folder, size in needs:
    existing = next(x for x in (folder, *folder.parents) if x.exists())
    device, free = existing.stat().st_dev, shutil.disk_usage(existing).free
    taken[device] = taken.get(device, 0) + max(0, size)
    if taken[device] > free:
      got = f'{report.with_unit(free)} of free disk'
      expected = f'at least {report.with_unit(taken[device])}'
      raise UserError([Problem(str(folder), got, expected, 'make room')])


def _announce_tokens(folder: pathlib.Path, record: tokens.Record) -> int:
  """Says what is left to do, and returns the bytes of disk that it takes."""
  if record.is_complete:
    print(f'The tokens in {folder} are complete.')
    return 0
  download = _DOWNLOAD_BYTES_PER_TOKEN * record.missing
  print(
    f'It downloads the tokenizer of {tokens.TOKENIZER}, and whole files of'
    f' {tokens.CORPUS} for {record.missing:,} tokens, about'
    f' {report.with_unit(download)}. Tokenizing takes about'
    f' {math.ceil(record.missing / _TOKENS_PER_S / 60)} min on two cores.'
  )
  return download + task.DTYPE.itemsize * record.missing


def _announce_rows(rows: Sequence[rows_lib.Row]) -> int:
  """Fits the unfinished rows, says how long they take, and returns their disk."""
  plans, peak, kept = {}, 0, 0
  for row in rows:
    if row.is_finished:
      print(f'{row.name} is finished.')
      continue
    # A decoupled row has the model and the steps of `diloco`.
    like = row if row.name in rows_lib.TARGETS else rows[1]
    if like.name not in plans:
      print(f'Compiling {like.name}, to see whether it fits.', flush=True)
      plans[like.name] = like.fit()
    plan, run = plans[like.name], like.resolve()
    row.chosen['inner.accumulate'] = str(run.inner.accumulate)
    duration = 'an unknown time on these devices'
    if plan.step_s:
      duration = (
        f'{math.ceil(run.steps * plan.step_s / 60)} min in all at'
        f" {estimate.UTILISATION:.0%} of the devices' peak, without its merges"
      )
    print(f'{row.name} trains for {duration}.')
    # A checkpoint is written before the oldest is deleted.
    checkpoints = (run.checkpoint.keep + 1) * plan.checkpoint
    peak = max(peak, checkpoints - _bytes_in(row.folder))
    # The last model, the best one and the outer optimizer's state remain.
    kept += 3 * 4 * plan.parameters + plan.logs + plan.milestones
  return peak + kept


def _changes(
  args: argparse.Namespace, given: rows_lib.Settings, parameters: int
) -> list[str]:
  """Returns the flags that make this another experiment than the published one."""
  harmless = (*rows_lib.NEUTRAL, 'seed')
  found = [
    f'--config.{k}={x}' for k, x in given.items() if not k.startswith(harmless)
  ]
  if args.train_tokens not in (None, TOKENS_PER_PARAMETER * parameters):
    found.append(f'--train_tokens={args.train_tokens}')
  if args.held_out_tokens != HELD_OUT_TOKENS:
    found.append(f'--held_out_tokens={args.held_out_tokens}')
  return found + ['--read_once'] * args.read_once


def _study(args: argparse.Namespace, given: rows_lib.Settings) -> int:
  platforms.require()
  rows = rows_lib.make(
    args.workdir, given, repeats=not args.read_once, decoupled=args.decoupled
  )
  runs = [x.resolve() for x in rows]
  parameters = count_parameters(runs[0])
  wanted = _wanted(args, runs, parameters)
  if not (args.only_tokens or all(x.is_finished for x in rows)):
    _check_devices(runs[0], parameters)
  record = tokens.find(args.tokens, wanted)
  if record.is_complete:
    for row in rows:
      row.check_same(record.sha256)
  needs = [(args.tokens, _announce_tokens(args.tokens, record))]
  _check_disk(needs)
  if args.only_tokens:
    tokens.complete(args.tokens, record)
    return 0
  needs.append((args.workdir, _announce_rows(rows)))
  _check_disk(needs)
  total = report.with_unit(sum(size for _, size in needs))
  print(f'It needs about {total} of disk.', flush=True)
  tokens.complete(args.tokens, record)
  args.workdir.mkdir(parents=True, exist_ok=True)
  for row in rows:
    row.check_same(record.sha256)
  code = 0
  for row in rows:
    if not row.is_finished:
      print(f'Training {row.name}.', flush=True)
      code = max(code, row.train(args.tokens, record.sha256))
    if row.is_finished:
      row.held_out_loss()  # An error must not wait for the other rows.
      row.delete_checkpoints()
    if code > 1:  # A row that has only diverged does not stop the others.
      break
  path = args.workdir / 'results.html'
  print(page.write(path, rows, record, _changes(args, given, parameters)))
  print(f'The page to send is {path}.')
  return code


def main(argv: Sequence[str] | None = None) -> int:
  """Runs the study with these flags, and returns the exit code."""
  try:
    return _study(*_parse(sys.argv[1:] if argv is None else argv))
  except UserError as error:
    print(error, file=sys.stderr)
    return error.EXIT_CODE
  except KeyboardInterrupt:
    print('Interrupted; the same command continues.', file=sys.stderr)
    return main_lib.INTERRUPTED


def _program() -> int:
  restoring.owns_process = False  # Each row leaves the process as it found it.
  logging.basicConfig(format='%(message)s')
  return main()


if __name__ == '__main__':
  exiting.run(_program)  # After an interrupt, threads may still be compiling.
