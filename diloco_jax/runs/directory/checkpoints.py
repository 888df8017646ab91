"""Whose checkpoints are where: DIR/checkpoints/syncer and island_K."""

import hashlib
import pathlib

from diloco_jax.config.schema import RunConfig
from diloco_jax.island.checkpoints import Keeper
from diloco_jax.island.multihost import group
from diloco_jax.run_dir import PROGRAM
from diloco_jax.run_dir import SYNCER
from diloco_jax.run_dir import RunDir
from diloco_jax.run_dir import island_name
from diloco_jax.runs import assembly
from diloco_jax.runs.assembly import shards
from diloco_jax.storage.checkpoints import Checkpoints
from diloco_jax.storage.checkpoints import check_folder
from diloco_jax.telemetry import logs


def run_id(token: str) -> str:
  """Tells runs apart, also of one configuration; shows nothing of the token."""
  return hashlib.sha256(f'run of {token}'.encode()).hexdigest()[:16]


def identity(run: RunConfig, token_id: str) -> str:
  """Returns the ID in a run's checkpoints; a branch may have its parent's token."""
  return run_id(token_id + run.branch.identity) if run.branch_from else token_id


def _saves(planned: assembly.Layout) -> bool:
  return planned.run.checkpoint.every_s > 0


def _open(
  planned: assembly.Layout, workdir: pathlib.Path, who: str, run: str
) -> Checkpoints:
  def skip(number: int, reason: str) -> None:
    logs.tell(
      logs.WARNING, f'{who}: checkpoint {number} is passed over: {reason}'
    )

  return Checkpoints(
    RunDir(workdir).checkpoints_of(who),
    owner={
      'run': identity(planned.run, run),
      'participant': who,
      'configuration': planned.run.checkpoint.first_hash
      or planned.settings.config_hash,
      'layout': planned.settings.fingerprint,
    },
    keep=planned.run.checkpoint.keep,
    on_skip=skip,
  )


def check(planned: assembly.Layout, workdir: pathlib.Path, run: str) -> None:
  """Before anyone writes: whether there is a place, and all is this run's.

  Raises:
    UserError: the folder cannot be used, or holds another run's checkpoints.
  """
  if _saves(planned):
    check_folder(RunDir(workdir).checkpoints)
  for who in (island_name(k) for k in range(planned.settings.indices)):
    _check_owners(planned, workdir, who, run)
  for shard in range(planned.settings.shards):
    below = RunDir(workdir).shard(shard).root
    _check_owners(shards.of(planned, shard), below, SYNCER, run)


def _check_owners(
  planned: assembly.Layout, workdir: pathlib.Path, who: str, run: str
) -> None:
  checkpoints = open_existing(planned, workdir, who, run)
  if checkpoints is not None:
    checkpoints.manifests()  # It refuses those of another owner.


def open_existing(
  planned: assembly.Layout, workdir: pathlib.Path, who: str, run: str
) -> Checkpoints | None:
  """Opens the checkpoints that are there, even if the run writes no more."""
  if not RunDir(workdir).checkpoints_of(who).exists():
    return None
  return _open(planned, workdir, who, run)


def open_snapshots(
  planned: assembly.Layout, workdir: pathlib.Path, run: str
) -> Checkpoints | None:
  """The syncer's. Raises UserError: the folder cannot be used."""
  if not _saves(planned):
    return None
  return _open(planned, workdir, SYNCER, run)


def open_program(
  planned: assembly.Layout, workdir: pathlib.Path, run: str
) -> Checkpoints:
  """Opens the checkpoints of `one_program`. Raises UserError."""
  return _open(planned, workdir, PROGRAM, run)


def open_keeper(
  planned: assembly.Layout,
  workdir: pathlib.Path,
  index: int,
  run: str,
  peers: group.Peers = group.ALONE,
) -> Keeper | None:
  """An island's; None where it is not known yet which one it is.

  Raises:
    UserError: the folder cannot be used, or is another run's.
  """
  saves = _saves(planned) and planned.run.launch.island_checkpoints
  if index < 0 or not saves:
    return None
  return Keeper(_open(planned, workdir, island_name(index), run), peers)
