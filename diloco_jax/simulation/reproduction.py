"""Θ again, from the kept arrays of a run: every merge, bit for bit."""

import pathlib

from diloco_jax.algorithm import compress
from diloco_jax.config import serialization
from diloco_jax.config import user_code
from diloco_jax.protocol.actions import Origin
from diloco_jax.run_dir import RunDir
from diloco_jax.runs import assembly
from diloco_jax.runs.directory import changes
from diloco_jax.simulation.replay import DifferenceError
from diloco_jax.storage import named
from diloco_jax.storage import payloads
from diloco_jax.syncer.piecewise import Contribution
from diloco_jax.telemetry.event_log import tape


def reproduce(workdir: pathlib.Path) -> int:
  """Do the merges of the tape again; returns how many.

  Raises:
    DifferenceError: a merge gives other bits than it gave in the run.
    OSError, ValueError: what was kept is not whole.
    UserError: The run names code that this process does not trust.
  """
  run = serialization.load(workdir)
  user_code.load(user_code.named(run, user_code.SYNCER_SETTINGS))
  task = assembly.make_task(run, workdir)
  shapes = assembly.param_shapes(task, run.seed)
  folder = RunDir(workdir).payloads
  decisions = (
    (segment.path, number, line)
    for segment in tape.segments(RunDir(workdir).syncer_tape)
    for number, line in tape.parse(segment, events=False)
  )

  def store_of(incarnation: int) -> assembly.Store:
    planned = assembly.layout(changes.as_of(workdir, incarnation), shapes)
    store = assembly.make_store(planned, task, workdir)
    store.seed(payloads.read(folder, payloads.START))
    return store

  store = store_of(1)
  merges = 0
  for path, number, line in decisions:
    if line['kind'] == 'merge':
      merges += 1
      digest = _merged(folder, store, line)
      if digest != line['digest_f32']:
        raise DifferenceError(path, number, digest, line['digest_f32'])
    elif line['kind'] == 'seeded' and line['incarnation'] > 1:
      store = store_of(line['incarnation'])
    elif line['kind'] == 'recovered':
      store = store_of(line['incarnation'])
      _restart(folder, store, line['incarnation'])
    elif line['kind'] == 'exported':
      digest = store.params_digest()
      if digest != line['params_digest']:
        raise DifferenceError(path, number, digest, line['params_digest'])
  return merges


def _restart(
  folder: pathlib.Path, store: assembly.Store, incarnation: int
) -> None:
  """Puts back what a restarted syncer began with."""
  count = len(store.partition.sizes)
  thetas, outers = (
    payloads.read(folder, x, count) for x in payloads.of_restart(incarnation)
  )
  for p, piece in enumerate(store.copies()):
    specs = named.specs(piece.outer)
    outer = {
      # NumPy stores a dtype that is not its own, such as bfloat16, as bytes.
      name: x.view(specs[name].dtype) if x.dtype.kind == 'V' else x
      for name, x in outers[p].items()
    }
    store.put_back(p, thetas[p], outer)


def _merged(folder: pathlib.Path, store: assembly.Store, line: dict) -> str:
  name = payloads.of_merge(*line['round'])
  if store.mergers and store.upload in compress.BLOCKWISE:
    kept = payloads.read(folder, name + payloads.PACKED)
    deltas = [Contribution.from_arrays(x, store.upload) for x in kept]
  else:
    deltas = payloads.read(folder, name)
  weights = [x[5] for x in line['inputs']]
  if len(deltas) != len(weights):
    raise ValueError(f'{name}: {len(deltas)} members, not {len(weights)}')
  fragment = line['fragment']
  pairs = zip(line['inputs'], line.get('staleness', ()), strict=False)
  origins = [Origin(x[0], staleness, *x[3:5]) for x, staleness in pairs]
  store.merge(
    fragment, deltas, weights, line['scale'], origins, line.get('progress', 0)
  )
  return store.digest(fragment)
