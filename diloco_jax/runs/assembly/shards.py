"""A syncer in several shards, as those see it who start and end them."""

import dataclasses
import pathlib
from typing import Any

from diloco_jax import algorithm as A
from diloco_jax.config.schema import RunConfig
from diloco_jax.protocol import shard_router as protocol
from diloco_jax.protocol.syncer import tape_reader
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.saved_models import newest
from diloco_jax.runs.saved_models import progress
from diloco_jax.storage import parameters
from diloco_jax.telemetry.event_log import shards as telemetry
from diloco_jax.telemetry.event_log import tape


def of(planned: assembly.Layout, shard: int) -> assembly.Layout:
  """The layout of one shard: its fragments, as if there were no others."""
  count = planned.settings.shards
  if count == 1:
    return planned
  names = planned.partition.names[shard::count]
  return planned._replace(
    partition=dataclasses.replace(planned.partition, names=names),
    settings=protocol.part(planned.settings, shard),
  )


def shapes(planned: assembly.Layout, task: Any) -> Any:
  """What a syncer gives in the end: the parameters, or a shard's by name."""
  if planned.settings.shards == 1:
    return assembly.param_shapes(task, planned.run.seed)
  return newest.shard_specs(planned.partition)


def model_folder(
  planned: assembly.Layout, workdir: pathlib.Path, shard: int
) -> pathlib.Path:
  """Where a syncer exports to: of several, each beside the run's own."""
  if planned.settings.shards == 1:
    return RunDir(workdir).model
  folder = RunDir(workdir).shard_model(shard)
  folder.parent.mkdir(parents=True, exist_ok=True)
  return folder


def ended_elsewhere(planned: assembly.Layout, workdir: pathlib.Path) -> str:
  """Returns why another shard has completed the run, or '' if none has."""
  run_dir = RunDir(workdir)
  for shard in set(range(planned.settings.shards)) - {planned.settings.shard}:
    if not run_dir.shard_model(shard).exists():
      continue
    last = {}
    config_hash = ''
    for line in tape.iterate_recent(run_dir.shard(shard).syncer_tape):
      if line['kind'] in ('exported', 'recovering'):
        last = line
      elif line['kind'] == 'run_started':
        config_hash = line['config_hash']
    is_done = last.get('reason') in tape_reader.DONE
    if is_done and last['global_step'] < last['steps']:
      # A resume may have raised the token budget that ended it.
      is_done = config_hash == planned.settings.config_hash
    if is_done and last['steps'] >= planned.settings.steps:
      return str(last['reason'])
  return ''


def gather(run: RunConfig, task: Any, workdir: pathlib.Path) -> None:
  """Put together what the shards have exported: DIR/model.

  Raises:
    FileNotFoundError: a shard has exported nothing.
  """
  count = run.sync.shards
  if count == 1:
    return
  params = assembly.param_shapes(task, run.seed)
  planned = assembly.layout(run, params)
  flat: dict[str, Any] = {}
  for shard in range(count):
    own = of(planned, shard).partition
    folder = model_folder(planned, workdir, shard)
    flat.update(parameters.load(folder, newest.shard_specs(own)))
  flat = planned.partition.join([flat])
  parameters.save(
    RunDir(workdir).model,
    planned.partition.assemble(params, [flat]),
    progress.notes(progress.read(model_folder(planned, workdir, 0))),
  )
  telemetry.write_digest(workdir, A.tree_digest(flat))
