"""Turns a grid and named arms into the checked runs of a sweep."""

from collections.abc import Container, Mapping, Sequence
import contextlib
import copy
import dataclasses
import hashlib
import itertools
import math
import pathlib
import re
import statistics
from typing import NamedTuple, cast

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import method as method_lib
from diloco_jax.config import one_program
from diloco_jax.config import overrides
from diloco_jax.config import presets
from diloco_jax.config import schema
from diloco_jax.config import serialization
from diloco_jax.config import trace
from diloco_jax.config import validation
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import extensions
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis import comparison
from diloco_jax.telemetry.analysis import overview

Settings = Mapping[str, object]
Grid = Mapping[str, Sequence[object]]

BASELINE = 'data parallelism'
RUNS_MAX = 10_000
EVALUATIONS = 12  # Of a run that does not set metrics.eval_every_steps.
# An arm's tokens may differ from its baseline's by this share, or by the steps
# that islands make while the last fragments are merged.
TOKENS_TOLERANCE, _DRAIN_STEPS = 0.01, 4
_ALGORITHM = ('method', 'preset', 'sync.', 'outer.')
_METHOD = (*_ALGORITHM, 'launch.unequal')
_STEP_TIME, _UNEQUAL = 'launch.step_floor_ms', 'launch.unequal'
_OWN = {'seed': 'use seeds', 'launch.runtime': 'all runs of a sweep share it'}


class Run(NamedTuple):
  """One arm with one seed."""

  arm: str
  seed: int
  settings: Settings  # What the arm changes.
  config: ConfigDict
  folder: str  # Its name depends on all settings.
  baseline: str = ''  # The folder of the run that it is compared with.
  is_added: bool = False  # It is a baseline, and not one of the user's arms.
  # False if it is one program only because virtual time cannot run its method.
  is_timed: bool = True


def _label(name: str, settings: Settings) -> str:
  parts = [name, *(f'{path}={x}' for path, x in settings.items())]
  return ', '.join(filter(None, parts)) or 'config'


def choose_length(config: ConfigDict, settings: Settings) -> None:
  """Lets `steps` or `data.epochs` in `settings` replace the other in `config`."""
  if settings.get('data.epochs'):
    if 'steps' not in settings:
      config.steps = config_lib.default_config().steps
  elif 'steps' in settings and 'epochs' in config.data:
    config.data.epochs = 0.0


def may_be_fraction(path: str, kind: type) -> bool:
  """Returns whether a setting is an integer only by the user's way to write it."""
  return kind is int and path.startswith((f'{method_lib.ARGS}.', 'task_args.'))


def _made(base: ConfigDict, arm: str, settings: Settings, seed: int) -> Run:
  """Returns an arm's run, as one program if its method needs that."""
  try:
    return _on_runtime(base, arm, settings, seed)
  except method_lib.NeedsOneProgramError:
    single = copy.deepcopy(base)
    single.launch.runtime = schema.ONE_PROGRAM
  try:
    return _on_runtime(single, arm, settings, seed)._replace(is_timed=False)
  except UserError as e:
    fix = (
      'its method runs only as one program, so leave out the arm or the setting'
    )
    raise UserError([x._replace(fix=fix) for x in e.problems]) from e


def _layer_of(layers: Sequence[Settings], *paths: str) -> Settings:
  return next((x for x in layers if x.keys() & paths), {})


def _growth(base: ConfigDict, layer: Settings, config: ConfigDict) -> float:
  """Returns a config's tokens in a step, relative to those of a layer on `base`."""
  names = (
    x for x in ('batch', 'sequence') if x in base.data and x in config.data
  )
  return math.prod(
    config.data[x] / layer.get(f'data.{x}', base.data[x]) for x in names
  )


def of_arm(
  base: ConfigDict, arm: str, layers: Sequence[Settings], seed: int
) -> Run:
  """Returns the run with all these settings, whose step lasts as long as its batch.

  A step time holds for the batch of the layer that sets it, or else for the config's.
  """
  settings = {k: x for layer in layers for k, x in layer.items()}
  run = _made(base, arm, settings, seed)
  launch = run.config.launch
  if launch.runtime == schema.ONE_PROGRAM:
    return run
  times: dict[str, object] = {}
  timed = _layer_of(layers, _STEP_TIME, 'launch.stand_in_for')
  # The batch of the run that it stands in for may follow the islands.
  islands = cast(int, timed.get('islands', base.islands))
  factor = _growth(base, timed, run.config)
  if factor != 1 or (launch.stand_in_for and islands != run.config.islands):
    from diloco_jax.runtimes.virtual import conditions

    resolved = dataclasses.replace(
      config_lib.resolve(run.config), islands=islands
    )
    times[_STEP_TIME] = 1000 * factor * conditions.step_s_of(resolved)
  growth = _growth(base, _layer_of(layers, _UNEQUAL), run.config)
  if growth != 1 and _STEP_TIME in launch.unequal:
    times[_UNEQUAL] = re.sub(
      r'(step_floor_ms\s*=)([^,]+)',
      lambda x: f'{x[1]}{growth * float(x[2])}',
      launch.unequal,
    )
  return _made(base, arm, settings | times, seed) if times else run


def _on_runtime(
  base: ConfigDict, arm: str, settings: Settings, seed: int
) -> Run:
  config = copy.deepcopy(base)
  method_lib.declare(config, settings)
  types = config_lib.leaf_types(config)
  is_one_program = config.launch.runtime == schema.ONE_PROGRAM
  for path, value in settings.items():
    where = f'{path} in the arm {arm}'
    if path in _OWN:
      raise UserError([Problem(where, repr(value), 'no value', _OWN[path])])
    if is_one_program and path in types and not one_program.is_applied(path):
      expected = f'no value, because it has no effect {one_program.WITH_IT}'
      raise UserError(
        [Problem(where, repr(value), expected, 'use virtual time')]
      )
    if path not in types:
      problem = validation.unknown_key(where, path, list(types), 'train --help')
      raise UserError([problem])
    if may_be_fraction(path, types[path]) and (
      type(value) is float or path.startswith(method_lib.ARGS)
    ):
      with config.ignore_type():
        config.update_from_flattened_dict({path: value})
      continue
    try:
      config.update_from_flattened_dict({path: value})
    except (TypeError, ValueError) as e:
      expected = f'a value of type {types[path].__name__}'
      raise UserError([Problem(where, repr(value), expected, '')]) from e
  choose_length(config, settings)
  method_lib.override(config, settings)
  config.seed = seed
  if not is_one_program:
    config.launch.runtime = 'virtual'
  if not config.metrics.eval_every_steps:
    config.metrics.eval_every_steps = max(1, config.steps // EVALUATIONS)
  try:
    run = config_lib.resolve(config)
    if is_one_program:
      one_program.check(run)
  except UserError as e:
    named = [
      x._replace(where=f'{x.where} in the arm {arm}') for x in e.problems
    ]
    is_elsewhere = isinstance(e, method_lib.NeedsOneProgramError)
    raise (type(e) if is_elsewhere else UserError)(named) from e
  # How often a run saves changes no result, so it must not change its folder.
  saving = dataclasses.replace(
    run.checkpoint, wall_every_s=0.0, keep_unverified=False, code_version=''
  )
  text = serialization.to_json(dataclasses.replace(run, checkpoint=saving))
  digest = hashlib.sha256(text.encode()).hexdigest()[:12]
  return Run(arm, seed, settings, config, f'seed{seed}_{digest}')


def _without_method(config: ConfigDict, has_own_task: bool) -> ConfigDict:
  """Returns the config as one program with the batches of all islands."""
  made, plain = copy.deepcopy(config), config_lib.default_config()
  made.preset = presets.DATA_PARALLEL
  with contextlib.suppress(ValueError):  # The check of the arms reports it.
    made.launch.unequal = overrides.only_timing(config.launch.unequal)
  made.sync, made.outer = plain.sync, plain.outer
  made.method, made.method_args = '', {}
  if not (
    has_own_task or extensions.is_path(made.task) or made.metrics.callback
  ):
    made.task_args = {}  # Only an island rule can have read them.
  return made


def _summed_batch(arm: RunConfig, own: Sequence[int]) -> Settings:
  """Returns what gives a baseline the sum of an arm's unequal batches."""
  if set(own) == {arm.data.batch}:
    return {}
  mesh = arm.mesh.data, arm.mesh.fsdp, arm.mesh.expert
  unit = arm.inner.accumulate * math.prod(max(1, x) for x in mesh)
  return {'data.batch': unit * max(1, round(statistics.fmean(own) / unit))}


def _spread(plain: ConfigDict) -> ConfigDict:
  """Returns a copy that uses all devices over which virtual islands are dealt out."""
  made = copy.deepcopy(plain)
  sizes = [plain.mesh[x] for x in ('data', 'fsdp', 'tensor', 'expert')]
  if plain.launch.runtime != schema.ONE_PROGRAM and -1 not in sizes:
    made.mesh.data = -1
  return made


def on_all_devices(arm: Run, run: RunConfig) -> RunConfig:
  """Spreads a data-parallel run like a baseline, unless its arm sets `mesh.data`."""
  is_fixed = 'mesh.data' in arm.settings or -1 in run.mesh.sizes
  if is_fixed or run.is_one_program or run.preset != presets.DATA_PARALLEL:
    return run
  return with_data_axis(run, -1)


def with_data_axis(run: RunConfig, size: int) -> RunConfig:
  return dataclasses.replace(run, mesh=dataclasses.replace(run.mesh, data=size))


def _baseline(
  arm: Run, plain: ConfigDict, of_method: tuple[str, ...], has_object: bool
) -> Run:
  """Returns the data-parallel run that has an arm's settings and hardware."""
  shared = {
    k: x for k, x in arm.settings.items() if not k.startswith(of_method)
  }
  first = schema.flatten(
    _made(plain, _label(BASELINE, shared), shared, arm.seed).config.to_dict()
  )
  for path, value in schema.flatten(arm.config.to_dict()).items():
    # Such a setting refers lazily to one of the method.
    if (
      not path.startswith((*of_method, *_OWN))
      and first.get(path, value) != value
    ):
      shared[path] = value
  run = config_lib.resolve(arm.config)
  has_own_data = (
    has_object or extensions.is_path(run.task) or overrides.has_sites(run)
  )
  if not has_own_data:
    batches = [x.data.batch for x in overrides.of_workers(run)]
    shared |= _summed_batch(run, batches)
  own = overrides.only_timing(run.launch.unequal, with_data=has_own_data)
  made = _spread(plain)
  if 'launch.unequal' not in arm.settings:
    made.launch.unequal = own
  elif own != plain.launch.unequal:
    shared['launch.unequal'] = own
  return _made(made, _label(BASELINE, shared), shared, arm.seed)


def _equivalent_steps(
  folder: pathlib.Path, batch: int
) -> tuple[int, int, float]:
  """Returns a run's first step, its own steps, and its merged tokens in steps.

  The last of these are steps with this batch. A branch counts from its parent's
  start, but only what it has trained itself is compared.
  """
  run, found = serialization.load(folder), overview.load(folder)
  first = run.branch
  samples = sum(
    overrides.of_island(run, k).data.batch * x.steps
    for k, x in found.history.islands.items()
  )
  totals = comparison.totals(found)
  own = run.steps - first.step
  trained = (totals['tokens_trained'] or 0) - first.tokens
  if trained <= 0:
    return first.step, own, own
  merged = (totals['tokens_merged'] - first.tokens) / trained
  return first.step, own, samples * merged / batch


def with_equal_tokens(
  planned: Sequence[Run], root: pathlib.Path, failed: Container[str]
) -> list[Run]:
  """Gives each baseline the length that matches its finished arm's tokens.

  An arm's tokens are known only afterwards if it has a token budget, unequal
  batches or islands that come and go.
  """
  baselines = {x.folder: x for x in planned}
  needed: dict[str, Run] = {}
  arms = []
  for run in (x for x in planned if not x.is_added):
    if other := baselines.get(run.baseline):
      if run.folder not in failed:
        batch = config_lib.resolve(other.config).island_batch
        first, usual, steps = _equivalent_steps(root / run.folder, batch)
        if other.config.data.get('epochs') and run.config.launch.unequal:
          usual = 0  # The baseline's epochs would be those of other data.
        if abs(steps - usual) > max(_DRAIN_STEPS, TOKENS_TOLERANCE * usual):
          rounded = max(1, round(float(f'{steps:.3g}')))
          other = with_steps(other, first + rounded)
      needed.setdefault(other.folder, other)
    arms.append(run._replace(baseline=other.folder) if other else run)
  return [*(x for x in needed.values() if x.is_added), *arms]


def with_steps(baseline: Run, steps: int) -> Run:
  settings = {**baseline.settings, 'steps': steps}
  settings.pop('data.epochs', None)
  label = _label(BASELINE, settings)
  made = _made(baseline.config, label, {'steps': steps}, baseline.seed)
  return made._replace(settings=settings, is_added=True)


def beside_parallel_arms(planned: Sequence[Run]) -> list[list[Run]]:
  """Groups the arms that differ only in their method, if one is `parallel_*`."""
  groups: dict[str, list[Run]] = {}
  for run in (x for x in planned if not x.is_added):
    shared = (
      (path, x)
      for path, x in run.settings.items()
      if not (path.startswith(_ALGORITHM) or path in method_lib.OWNED)
    )
    groups.setdefault(repr(sorted(shared)), []).append(run)
  return [x for x in groups.values() if any(map(is_parallel, x))]


def is_parallel(run: Run) -> bool:
  name = run.config.method
  return bool(name in schema.METHODS and name.startswith('parallel_'))


def with_method_names(
  grid: Grid, arms: Mapping[str, Settings]
) -> tuple[Grid, Mapping[str, Settings]]:
  """Replaces each function that is a value of `method` by a name of its own."""
  points = enumerate(grid.get('method', ()))
  if names := [method_lib.named(x, f'_{k}') for k, x in points]:
    grid = {**grid, 'method': names}
  named = dict(arms)
  for arm, own in arms.items():
    if 'method' in own:
      tag = hashlib.sha256(str(arm).encode()).hexdigest()[:6]
      named[arm] = {**own, 'method': method_lib.named(own['method'], f'_{tag}')}
  return grid, named


def runs(
  config: ConfigDict,
  grid: Grid,
  arms: Mapping[str, Settings],
  seeds: Sequence[int],
  *,
  baseline: bool,
  has_object: bool = False,
) -> list[Run]:
  """Returns each arm at each point of the grid with each seed, and baselines.

  A baseline shares all settings of its arm except those of the method.
  `has_object` says that the caller supplies the task.

  Raises:
    UserError: An arm is invalid, or there are none or too many.
  """
  count = math.prod(map(len, [arms or [''], seeds, *grid.values()]))
  if not 0 < count <= RUNS_MAX:
    expected = f'from 1 to {RUNS_MAX:,}'
    raise UserError([Problem('the sweep', f'{count:,} runs', expected, '')])
  for name, own in arms.items():
    if both := sorted(grid.keys() & own.keys()):
      got = f'a value in the arm {name} and in the grid'
      raise UserError([Problem(both[0], got, 'one of them', '')])
  points = [
    dict(zip(grid, x, strict=True)) for x in itertools.product(*grid.values())
  ]
  found: dict[tuple[str, int], Run] = {}
  baselines: dict[str, Run] = {}
  on_trace: set[str] = set()  # The methods that get no baseline.
  has_own_task = any('task' in x for x in (grid, *arms.values()))
  plain = _without_method(config, has_own_task)
  is_dropped = config.task_args and not plain.task_args
  of_method = (*_METHOD, 'task_args.') if is_dropped else _METHOD
  for seed, (name, own), point in itertools.product(
    seeds, (arms or {'': {}}).items(), points
  ):
    layers = [own, *({k: x} for k, x in point.items())]
    run = of_arm(config, _label(name, point), layers, seed)
    resolved = config_lib.resolve(run.config)
    if baseline and resolved.follows_trace:
      on_trace.add(resolved.method)
    elif baseline and resolved.preset != presets.DATA_PARALLEL:
      other = _baseline(run, plain, of_method, has_object)
      baselines.setdefault(other.folder, other._replace(is_added=True))
      run = run._replace(baseline=other.folder)
    found[run.arm, seed] = run
  if on_trace and not any(x.startswith('parallel_elastic') for x in on_trace):
    logs.tell(
      logs.WARNING,
      f'runs on a trace get no data-parallel baseline; in one arm, {trace.ELASTIC}',
    )
  named = {x.folder for x in found.values()}
  return [
    *(x for x in baselines.values() if x.folder not in named),
    *found.values(),
  ]
