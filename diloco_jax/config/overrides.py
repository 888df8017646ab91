"""Settings that an island has for itself: its batch, mesh, speed."""

from collections.abc import Sequence
import dataclasses
import json

from diloco_jax.config import data as data_config
from diloco_jax.config import presets
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config import tasks
from diloco_jax.config import unequal
from diloco_jax.config import validation
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError

Given = Sequence[tuple[str, str]]  # (dotted path, value as written)
WHERE = 'launch.unequal'
# The workers of a data-parallel job in virtual time may differ in these.
_TIMING = (
  'launch.speed',
  'launch.step_floor_ms',
  'launch.latency_ms',
  'launch.bandwidth_mbps',
  'launch.uplink_mbps',
)
# On every runtime, they may differ in these.
_DATA = (
  'data.batch', 'data.path', 'data.mixture', 'data.eval_path', 'data.field',
  'data.split', 'data.limit', 'data.token_dtype',
)  # fmt: skip


def as_json(text: str) -> str:
  """A value as written on a command line, as JSON."""
  if text in ('True', 'False'):  # as other flags take them too
    return text.lower()
  try:
    json.loads(text)
  except ValueError:
    return json.dumps(text)
  return text


def with_own_fields(run: RunConfig, given: Given) -> RunConfig:
  """The run's configuration with an island's own fields changed.

  Its `given` also names the island's own data settings, which a task object
  must follow even if they equal their defaults.

  Raises:
    UserError: a value does not have the type of its field.
  """
  flat = schema.to_flat(run)
  named = set(run.given)
  for path, text in given:
    if path in flat and not schema.is_run_field(path):
      value = json.loads(as_json(text))
      is_name = isinstance(flat[path], str) and not isinstance(value, str)
      flat[path] = text if is_name else value  # A folder may be named 0.
      if path.startswith('data.'):
        named.add(path)
  # An island's own source replaces the run's, whichever form each has.
  sources = {'data.path', 'data.mixture'}
  if own := sources.intersection(path for path, _ in given):
    flat |= dict.fromkeys((sources - own) & flat.keys(), '')
  run = serialization.build(schema.unflatten(flat), tuple(sorted(named)))
  data_config.check(run.data)
  return run


def of_island(run: RunConfig, index: int) -> RunConfig:
  """The configuration as one island has it, by `launch.unequal`."""
  own = [x[1:] for x in unequal.items(run.launch.unequal) if x[0] == index]
  if run.has_workers:  # See `of_workers`.
    own = [x for x in own if x[0] not in _DATA]
  return with_own_fields(run, own) if own else run


def as_islands(run: RunConfig) -> RunConfig:
  """Returns a config whose islands are the workers of a data-parallel job."""
  if not run.has_workers:
    return run
  return dataclasses.replace(run, preset=presets.DECOUPLED_DILOCO)


def of_workers(run: RunConfig) -> list[RunConfig]:
  """Returns the config of each island, or of each worker of a data-parallel job."""
  run = as_islands(run)
  return [of_island(run, k) for k in range(run.island_count)]


def has_sites(run: RunConfig) -> bool:
  """Returns whether any island has other data settings than its batch size."""
  paths = {path for _, path, _ in unequal.items(run.launch.unequal)}
  return bool(paths.intersection(_DATA) - {'data.batch'})


def only_timing(text: str, *, with_data: bool = False) -> str:
  """Returns the speeds and the links in a value of `launch.unequal`."""
  kept = (*_TIMING, *_DATA) if with_data else _TIMING
  return ','.join(
    f'{k}.{path}={x}' for k, path, x in unequal.items(text) if path in kept
  )


def check(run: RunConfig) -> None:
  """Raises UserError with everything that is wrong in `launch.unequal`."""
  fix = 'for example 2.data.batch=4,3.launch.speed=0.8'
  try:
    items = unequal.items(run.launch.unequal)
  except ValueError as e:
    problem = Problem(WHERE, str(e), 'ISLAND.SETTING=VALUE', fix)
    raise UserError([problem]) from e
  flat = schema.to_flat(run)
  problems = []
  for index, path, _ in items:
    is_worker = (
      run.is_rigid and run.launch.runtime == 'virtual' and path in _TIMING
    )
    is_worker |= run.has_workers and path in _DATA
    count = run.islands if is_worker else run.island_count
    if run.follows_trace and path in _TIMING:
      count = run.places
    if index >= count:
      expected = f'an island from 0 to {count - 1}'
      problems.append(Problem(WHERE, str(index), expected, fix))
    if path not in flat or path == WHERE:
      problems.append(Problem(WHERE, path, 'a setting', fix))
    elif schema.is_run_field(path):
      expected = 'a setting that islands may have for themselves'
      problems.append(
        Problem(WHERE, path, expected, 'data.batch, mesh, launch.speed, ...')
      )
  if problems:
    raise UserError(problems)
  processes = max(
    of_island(run, k).mesh.processes for k in range(run.island_count)
  )
  if processes > 1 and run.launch.runtime in ('threads', 'virtual'):
    expected = f'1 with launch.runtime={run.launch.runtime}'
    fix = 'islands of several processes need launch.runtime=processes'
    problems.append(Problem('mesh.processes', str(processes), expected, fix))
  for index in sorted({item[0] for item in items}):
    own = of_island(as_islands(run), index)
    flat = schema.to_flat(own)
    found = validation.check_values(
      flat, tasks.made_for(schema.to_tree(own))[0]
    )
    found += check_island(flat, (run if run.has_workers else own).island_batch)
    problems += [x._replace(where=f'{WHERE}, {index}.{x.where}') for x in found]
  if problems:
    raise UserError(problems)


def check_island(flat: schema.Flat, batch: int) -> list[Problem]:
  """Settings of one island against each other; devices come later.

  Args:
    flat: every setting.
    batch: sequences a step on one island.
  """
  problems = []
  if flat['inner.fp8'] and flat['task'] == tasks.CONNECT:
    got = 'True, for your own training loops'
    problems.append(
      Problem('inner.fp8', got, '', 'choose the precision in the loop')
    )
  axes = ('data', 'fsdp', 'tensor', 'expert')
  sizes = {axis: flat[f'mesh.{axis}'] for axis in axes}
  problems += [
    Problem(f'mesh.{axis}', '0', '-1 (all the others) or a number >= 1', '')
    for axis in axes
    if sizes[axis] == 0
  ]
  rest = [axis for axis in axes if sizes[axis] == -1]
  if len(rest) > 1:
    problems.append(
      Problem(
        f'mesh.{rest[1]}',
        str(sizes[rest[1]]),
        f'at most one axis that takes the rest; mesh.{rest[0]} does',
        'give all but one axis its number of devices',
      )
    )
  parts = flat['inner.accumulate']
  for axis in ('data', 'fsdp', 'expert'):
    parts *= max(1, sizes[axis])
  if batch % parts:
    problems.append(
      Problem(
        'data.batch',
        str(flat['data.batch']),
        'a multiple of mesh.data * mesh.fsdp * mesh.expert * inner.accumulate'
        f' = {parts} on each island',
        '',
      )
    )
  return problems + tasks.model_problems(flat)
