"""`replay`: replay a run's event logs and compare every action."""

from collections.abc import Sequence
import functools
import pathlib

from absl import flags

from diloco_jax.cli import parser
from diloco_jax.config import serialization
from diloco_jax.config import user_code
from diloco_jax.config.schema import ONE_PROGRAM
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.run_dir import RunDir


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  from diloco_jax.bucket import reading
  from diloco_jax.simulation import replay as simulation_replay

  workdir = reading.local(args.workdir, reading.EVENT_LOGS)
  if RunDir(workdir).config.is_file():
    run = serialization.load(workdir)
    _check_replayable(run, workdir, f'--workdir={args.workdir}')
    user_code.trust_given(run, parser.settings(args))
  reproduce = None
  if RunDir(workdir).payloads.is_dir():  # The merges can be recomputed.
    from diloco_jax.simulation import reproduction as replay_lib

    reproduce = functools.partial(replay_lib.reproduce, workdir)
  return simulation_replay.main(workdir, reproduce)


def _check_replayable(
  run: RunConfig, workdir: pathlib.Path, where: str
) -> None:
  if run.is_one_program:
    got = f'a run of {ONE_PROGRAM}, which has no protocol to replay'
    raise UserError([Problem(where, got, '', '')])
  changed = {x.setting for x in serialization.load_changes(workdir)}
  if run.metrics.brief or 'metrics.brief' in changed:
    got = (
      'a run that cannot be verified, because metrics.brief left out its events'
    )
    fix = 'train it again in another folder with --config.metrics.brief=false'
    raise UserError([Problem(where, got, '', fix)])
