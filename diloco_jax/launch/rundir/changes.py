"""The history of the settings that resumes of a run have changed."""

import datetime
import json
import pathlib

from diloco_jax.config import resume
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config.schema import RunConfig
from diloco_jax.config.serialization import Change
from diloco_jax.launch import assembly
from diloco_jax.launch.assembly import shards
from diloco_jax.launch.rundir import resume as resume_lib
from diloco_jax.launch.saved_models import newest
from diloco_jax.protocol.syncer import machine
from diloco_jax.telemetry import logs


def updated(planned: assembly.Layout, workdir: pathlib.Path) -> list[Change]:
  """Returns the run's history with this resume's changes, and reports those."""
  history = serialization.load_changes(workdir)
  old = schema.to_flat(serialization.load(workdir))
  new = schema.to_flat(planned.run)
  paths = [
    x for x in new if x not in resume.BOOKKEEPING and new[x] != old.get(x)
  ]
  if not paths:
    return history
  incarnation, step = _position(planned, workdir)
  time = datetime.datetime.now(datetime.UTC).isoformat(timespec='seconds')
  added = [
    Change(x, old.get(x), new[x], step, time, incarnation) for x in paths
  ]
  listed = ', '.join(
    f'{x.setting} from {json.dumps(x.old)} to {json.dumps(x.new)}'
    for x in added
  )
  fields = {'changes': [x._asdict() for x in added]}
  logs.tell('changed', f'changed at global step {step}: {listed}', fields)
  return history + added


def _position(
  planned: assembly.Layout, workdir: pathlib.Path
) -> tuple[int, int]:
  """Returns the last syncer's incarnation and the step at which it ended."""
  if planned.run.is_one_program:
    last = newest.last_decisions(workdir)
    steps = (x.get('global_step', 0) for x in last.values())
    return last.get('run_started', {}).get('incarnation', 0), max(
      steps, default=0
    )
  settings = shards.of(planned, 0).settings
  memory = resume_lib.read_past(workdir, settings).memory
  if memory is None:
    return 0, 0
  state = machine.initial(
    settings, incarnation=memory.incarnation + 1, memory=memory
  )
  return memory.incarnation, machine.begin(state, 0.0)[0].global_step


def as_of(workdir: pathlib.Path, incarnation: int) -> RunConfig:
  """Returns the settings with which an incarnation of the syncer has run."""
  run = serialization.load(workdir)
  flat = schema.to_flat(run)
  for change in reversed(serialization.load_changes(workdir)):
    if incarnation <= change.incarnation:
      flat[change.setting] = change.old
  return serialization.build(schema.unflatten(flat), run.given)
