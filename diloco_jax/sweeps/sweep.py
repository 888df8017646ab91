"""`sweep`: trains a grid of runs and their baselines, and compares them."""

from collections.abc import Callable, Iterator, Mapping, Sequence
import contextlib
import errno
import functools
import os
import pathlib
import re
import runpy
import sys

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import conversion
from diloco_jax.config import flag_values
from diloco_jax.config import method as method_lib
from diloco_jax.config import task_args
from diloco_jax.config import user_code
from diloco_jax.config import validation
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host import cache_reads
from diloco_jax.host import collector
from diloco_jax.host import extensions
from diloco_jax.host.fs import locations
from diloco_jax.run_dir import RunDir
from diloco_jax.runs.assembly import jax_context
from diloco_jax.runs.assembly import user_objects
from diloco_jax.runs.directory.lock import Lock
from diloco_jax.sweeps import buckets
from diloco_jax.sweeps import comparable
from diloco_jax.sweeps import design
from diloco_jax.sweeps import earlier_runs
from diloco_jax.sweeps import paper
from diloco_jax.sweeps import paper_figures
from diloco_jax.sweeps import results
from diloco_jax.sweeps import running
from diloco_jax.sweeps.reuse import Reuse
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis import reader
from diloco_jax.training import platforms

_VALUE = re.compile(
  r"""\s*(?:"([^"]*)"|'([^']*)'|(\[[^\]]*\]|\([^)]*\)|(?!["'\s])[^,]*?))\s*(?:,|$)"""
)


def _values(text: str) -> list[str]:
  """Splits at commas outside of quotes and brackets, or raises ValueError."""
  values, position = [], 0
  while position <= len(text):
    match = _VALUE.match(text, position)
    if match is None:
      raise ValueError(text)
    values.append(next(x for x in match.groups() if x is not None))
    position = match.end() + (not match[0].endswith(','))
  return values


def _parsed(path: str, kind: type, text: str) -> object:
  if design.may_be_fraction(path, kind):
    with contextlib.suppress(ValueError):
      return flag_values.parse(int, text)
    kind = float
  return flag_values.parse(kind, text)


def parse_grid(config: ConfigDict, words: Sequence[str]) -> design.Grid:
  """Returns the grid that --grid=KEY=A,B flags give, or raises UserError."""
  paths = (x.removeprefix('config.').partition('=')[0] for x in words)
  method_lib.declare(config, paths)
  types = config_lib.leaf_types(config)
  grid: dict[str, list[object]] = {}
  for word in words:
    where = f'--grid={word}'
    path, _, text = word.removeprefix('config.').partition('=')
    if path not in types:
      problem = validation.unknown_key(where, path, list(types), 'train --help')
      raise UserError([problem])
    try:
      values = [_parsed(path, types[path], x) for x in _values(text)]
    except (TypeError, ValueError):
      values = []
    if not text or not values:
      expected = f'KEY=A,B with values of type {types[path].__name__}'
      fix = 'quote a value that contains a comma, or use --arms'
      raise UserError([Problem(where, text or 'no values', expected, fix)])
    grid.setdefault(path, []).extend(values)
  return grid


def load_arms(
  path: pathlib.Path, kind: str = 'arms'
) -> Mapping[str, design.Settings]:
  """Returns what `get_KIND()` in a Python file returns, or raises UserError."""
  expected = f'a get_{kind}() that returns a dict of settings for each name'
  extensions.add_folder(path.resolve().parent)
  try:
    arms = runpy.run_path(str(path))[f'get_{kind}']()
    found = {str(name): dict(settings) for name, settings in arms.items()}
  except Exception as e:  # A user's file may raise anything.
    got = extensions.describe_error(e)
    raise UserError([Problem(f'--{kind}={path}', got, expected, '')]) from e
  if not found:
    raise UserError([Problem(f'--{kind}={path}', f'no {kind}', expected, '')])
  return found


def _set_aside(runs: Sequence[design.Run], root: pathlib.Path) -> None:
  """Moves all runs before any is trained, so that an interrupt leaves none stale."""
  runs = earlier_runs.continued(runs, root)
  adjusted = design.with_equal_tokens(
    runs, root, running.unfinished(runs, root)
  )
  folders = {x.folder for x in (*runs, *earlier_runs.continued(adjusted, root))}
  for name in sorted(x for x in folders if (root / x).exists()):
    running.move_aside(root / name)


def _train(
  runs: list[design.Run],
  root: pathlib.Path,
  jobs: int,
  task: 'Task | running.Factory | None',
  reuse: Reuse,
) -> tuple[list[design.Run], dict[str, str]]:
  """Trains the arms and then their baselines; returns both, and the errors."""
  runs = earlier_runs.continued(runs, root)
  with running.JobProcesses() as processes:
    arms = [x for x in runs if not x.is_added]
    errors = running.train_all(arms, root, jobs, task, 'runs', reuse, processes)
    runs = design.with_equal_tokens(runs, root, errors)
    runs = earlier_runs.continued(runs, root)  # Some baselines are new.
    if baselines := [x for x in runs if x.is_added]:
      errors |= running.train_all(
        baselines, root, jobs, task, 'baselines', reuse, processes
      )
  return runs, errors


def _check_importable(runs: Sequence[design.Run]) -> None:
  """Raises UserError if a job's process cannot load a run's code."""
  for paths in (user_code.named(x.config) for x in runs):
    if hasattr(
      sys.modules['__main__'], '__file__'
    ):  # A job imports the script.
      paths = {k: x for k, x in paths.items() if not x.startswith('__main__:')}
    user_code.check_importable(paths)


def _base(
  config: conversion.AnyConfig, task: object, method: object, callback: object
) -> ConfigDict:
  """Returns a copy of a config that names the given objects."""
  base = conversion.editable(config)
  if callback is not None:
    user_objects.name_callback(base, callback)
  if method is not None:
    base.method = method_lib.named(method)
  if user_objects.is_factory(task):
    user_objects.name_factory(base, task)
  return base


def checked(
  config: conversion.AnyConfig,
  workdir: str | os.PathLike[str],
  jobs: int,
  task: object,
  method: object = None,
  callback: object = None,
) -> tuple[locations.Location, ConfigDict]:
  """Returns the directory or URL, and the config of a sweep, or raises UserError."""
  if jobs > 1 and task is not None:
    fix = 'name the task in config.task'
    raise UserError([Problem('jobs', f'{jobs} with a task object', '1', fix)])
  if url := locations.url_of(workdir):
    return url, _base(config, task, method, callback)
  folder = pathlib.Path(workdir).expanduser().absolute()
  if RunDir(folder).config.exists():
    expected = 'a directory for a sweep'
    raise UserError([Problem(str(folder), 'a run', expected, '')])
  return folder, _base(config, task, method, callback)


def _check_not_of_other(
  folder: pathlib.Path, page: str, workdir: locations.Location
) -> None:
  """Raises UserError if a sweep would overwrite the tables of `tune`, or vice versa."""
  for other, name in (results.PAGE, 'sweep'), (paper.PAGE, 'tune'):
    if (folder / other).exists() and not (folder / page).exists():
      got = f'the tables and figures of `{name}`, which this call would replace'
      fix = f'name another directory, or delete {other} to replace them'
      raise UserError([Problem(str(workdir), got, '', fix)])


@contextlib.contextmanager
def opened(
  workdir: locations.Location,
  runs: Sequence[design.Run],
  jobs: int,
  task: object,
  page: str,
) -> Iterator[pathlib.Path]:
  """Locks a sweep for such runs, and yields the local directory that holds them.

  `page` is the file that the caller will write, which tells `sweep` from `tune`.
  """
  _check_importable(runs if jobs > 1 else [])
  if jobs == 1:  # Each job prepares its own backend.
    platforms.require()
  tables = results.TABLE, paper.TABLE
  files = results.PAGE, paper.PAGE, *tables, *paper_figures.TUNING_FILES
  with (
    buckets.viewed(workdir, files) as folder,
    cache_reads.keeping_unreadable(),
  ):
    _check_not_of_other(folder, page, workdir)
    try:
      (folder / results.RUNS).mkdir(parents=True, exist_ok=True)
      lock = Lock(folder)
    except OSError as e:
      got, expected = e.strerror or str(e), 'a writable directory'
      raise UserError([Problem(str(folder), got, expected, '')]) from e
    try:
      for run in {bool(user_code.named(x.config)): x for x in runs}.values():
        jax_context.forget_traces(task, run.config)
      with collector.skipping_existing():
        yield folder / results.RUNS
    except OSError as e:
      if e.errno not in (errno.ENOSPC, errno.EDQUOT):
        raise
      fix = 'make room and repeat the call, which keeps all finished runs'
      raise UserError([Problem(str(folder), str(e.strerror), '', fix)]) from e
    finally:
      lock.release()


def _execute(
  base: ConfigDict,
  plan: Callable[..., list[design.Run]],
  grid: design.Grid,
  where: locations.Location,
  jobs: int,
  task: Task | running.Factory | None,
  retrain: bool,
) -> tuple[list[reader.Row], str]:
  has_object = task is not None and not user_objects.is_factory(task)
  runs = plan(base, has_object=has_object)
  with opened(where, runs, jobs, task, results.PAGE) as root:
    if (common := comparable.without_caps(base, runs, task, root)) is not base:
      runs = plan(common, has_object=has_object)
    if retrain:
      _set_aside(runs, root)
    runs, errors = _train(runs, root, jobs, task, Reuse())
    return results.write(runs, grid, root.parent, errors)


@logs.each_warning_once()
def sweep(
  config: conversion.AnyConfig,
  workdir: str | os.PathLike[str],
  *,
  grid: design.Grid | None = None,
  arms: Mapping[str, design.Settings] | None = None,
  seeds: Sequence[int] | None = None,
  baseline: bool = True,
  jobs: int = 1,
  task: Task | running.Factory | None = None,
  method: Callable[..., object] | str | None = None,
  callback: object = None,
  retrain: bool = False,
) -> list[reader.Row]:
  """Trains each arm at each point of a grid in virtual time, and prints a table.

  Finished runs are skipped unless their data or code has changed, and a run that
  fails does not stop the others.

  Args:
    config: The settings that all runs share.
    workdir: Receives the runs, `results.csv`, `curves.csv` and `sweep.html`. It may
      be a `gs://` or `s3://` URL.
    grid: The values of each setting, by its dotted path.
    arms: The settings of each arm, by its name.
    seeds: The seeds of each arm; by default, that of the config.
    baseline: Whether to add data-parallel runs with as many tokens.
    jobs: The number of runs at once. Above 1, each has a process.
    task: A task or a task factory, in place of the one that the config names.
    method: Replaces `config.method`. A function is also accepted as the value of
      `method` in the grid or in an arm.
    callback: Replaces `metrics.callback`, as in `run`. Its metrics are drawn.
    retrain: Whether to move the earlier runs to `replaced/` and train them again.

  Returns:
    The rows of `results.csv`, one for each run.

  Raises:
    UserError: An arm is invalid, `workdir` cannot be used, or a stored run cannot
      be verified.

  Example:
    >>> grid = {'outer.lr': [0.7]}
    >>> rows = diloco_jax.sweep(config, 'runs/lr', grid=grid, task=task)
    0 of 1 runs are finished...
    >>> [row['arm'] for row in rows]
    ['data parallelism', 'outer.lr=0.7']
  """
  where, base = checked(config, workdir, jobs, task, method, callback)
  grid, arms, seeds = task_args.without_numpy((grid, arms, seeds))
  seeds = [base.seed] if seeds is None else seeds
  grid, arms = design.with_method_names(grid or {}, arms or {})
  plan = functools.partial(
    design.runs, grid=grid, arms=arms, seeds=seeds, baseline=baseline
  )
  with user_objects.with_rates_for(task):
    rows, text = _execute(base, plan, grid, where, jobs, task, retrain)
  print(f'{text}\nwrote {results.TABLE} and {results.PAGE} in {where}')  # noqa: T201
  return rows
