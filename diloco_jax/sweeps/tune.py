"""`tune`: searches each arm's hyperparameters, and compares the winners.

The searches advance in rounds, in which all arms' next runs train as one sweep. A call
stores no state of its own. Repeating it replays each search from the finished runs.
"""

from collections.abc import Mapping, Sequence
import copy
import itertools
import math
import os
import pathlib
import re
import shlex
import sys
import time
from typing import NamedTuple

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import conversion
from diloco_jax.config import reporting
from diloco_jax.config import schema
from diloco_jax.config import task_args
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations
from diloco_jax.runs.corpus import held_out
from diloco_jax.sweeps import design
from diloco_jax.sweeps import earlier_runs
from diloco_jax.sweeps import paper
from diloco_jax.sweeps import results
from diloco_jax.sweeps import running
from diloco_jax.sweeps import search
from diloco_jax.sweeps import space
from diloco_jax.sweeps import sweep as sweep_lib
from diloco_jax.sweeps import tuned
from diloco_jax.sweeps.reuse import Reuse
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.analysis import comparison
from diloco_jax.telemetry.analysis import overview
from diloco_jax.telemetry.analysis import reader
from diloco_jax.telemetry.analysis import summary

# Only the final evaluation of a trial counts.
_OF_A_TRIAL = {'metrics.brief': True, 'metrics.eval_every_steps': 10**9}
# Far from the seeds that users report, so that adding one of those changes no trial.
_FURTHER_SEEDS = 1000
_ALL_TOKENS = 10**15
_ADDRESS = re.compile(r' at 0x[0-9a-f]+')
_CONFIRMATIONS = search.CONFIRMED * (search.SEEDS - 1)


class _Call(NamedTuple):
  """The arguments of `tune` that decide its results."""

  base: ConfigDict
  arms: Mapping[str, design.Settings]
  scenarios: Mapping[str, design.Settings]
  trials: int
  seeds: Sequence[int]
  goal: tuned.Goal


def _on_validation(metric: str) -> str:
  return metric.replace(scalars.EVAL, scalars.EVAL + held_out.VALIDATION, 1)


def _is_refusal(error: BaseException) -> bool:
  """Returns false if a method's function has failed in another way than a check."""
  if error.__cause__ is not None and isinstance(error, UserError):
    return _is_refusal(error.__cause__)
  return isinstance(error, UserError | ValueError | AssertionError)


class _Arm:
  """One arm and its search, which alternates between `runs` and `learn`."""

  def __init__(self, name: str, settings: design.Settings, call: _Call) -> None:
    """Trains nothing. Raises UserError if it cannot run in every scenario."""
    base, _, scenarios, trials, seeds, goal = call
    self.name, self.error = name, ''
    self._base, self._scenarios, self._goal = base, scenarios, goal
    self._given = space.fixed(settings)
    _, named = design.with_method_names({}, {name: self._given})
    self._fixed = named[name]
    first = next(iter(scenarios.values()))
    start = config_lib.resolve(self._run(first, base.seed).config)
    self.space = space.of(name, settings, start)
    self._best = self.space.values((0,) * len(self.space.axes))
    self.first_runs = []
    for scenario, own in scenarios.items():
      if both := sorted(own.keys() & {*self._fixed, *self._best}):
        got = f'a value in the arm {name} and in the scenario {scenario}'
        raise UserError([Problem(both[0], got, 'one of them', '')])
      self.first_runs += [self._final(own, x) for x in seeds]
    # The search would take a refused start for a limit.
    self._trial((0,) * len(self.space.axes), base.seed)
    units = [x.unit for x in self.space.axes]
    self._search = search.Search(units, self._is_allowed, trials).requests()
    self._requests = next(self._search) if units else []
    self._is_bracketed = self._has_validation = False
    self.trials: list[tuned.Trial] = []

  def _run(self, settings: design.Settings, seed: int) -> design.Run:
    arms = {self.name: {**self._fixed, **settings}}
    return design.runs(self._base, {}, arms, [seed], baseline=False)[0]

  def _final(self, scenario: design.Settings, seed: int) -> design.Run:
    """Returns a winner's run, whose curve has the table's held-out sample."""
    settings = {**scenario, **self._best}
    metrics = config_lib.resolve(self._run(settings, seed).config).metrics
    base = copy.deepcopy(self._base)
    # It may refer lazily to the setting that changes next.
    base.metrics.final_eval_tokens = metrics.final_eval_tokens
    base.metrics.eval_tokens = metrics.final_eval_tokens or _ALL_TOKENS
    arms = {self.name: {**self._fixed, **settings}}
    return design.runs(base, {}, arms, [seed], baseline=False)[0]

  def _trial(self, point: search.Point, seed: int) -> design.Run:
    first = next(iter(self._scenarios.values()))
    return self._run({**first, **self.space.values(point), **_OF_A_TRIAL}, seed)

  def _is_allowed(self, point: search.Point) -> bool:
    """A value that the config or the method refuses lies beyond a limit."""
    if self.error or not self.space.has(point):
      return False
    values = self.space.values(point)
    try:
      for own in self._scenarios.values():
        self._run({**own, **values}, self._base.seed)
    except UserError as error:
      if _is_refusal(error):
        logs.tell('tune', f'{self.name} leaves out {values}: {error}')
      else:
        self.error = str(error)
      return False
    return True

  def runs(self, seeds: Sequence[int]) -> list[design.Run]:
    """Returns the runs of its next round, or none once the search has ended."""
    requests = [] if self.error else self._requests
    return [self._trial(point, seeds[k]) for point, k in requests]

  def _score(self, folder: pathlib.Path) -> float | None:
    """Returns a finished run's metric, or None if it is not finite."""
    found = comparison.totals(overview.load(folder))
    name = self._goal.metric
    own = _on_validation(name)
    # A diverged trial may lack the key that the earlier ones had.
    self._has_validation |= own != name and own in found
    value = found.get(own if self._has_validation else name)
    is_missing = name not in found or (
      value is None and name == 'eval_accuracy'
    )
    if found['status'] != tuned.OK:
      self.error = f'a trial has the status {found["status"]}'
    elif is_missing or not isinstance(value, int | float | None):
      names = [k for k, x in found.items() if k.startswith(scalars.EVAL) and x]
      self.error = f'it reports no number {name}, but {", ".join(names)}'
    return None if self.error else value

  def learn(
    self,
    runs: Sequence[design.Run],
    root: pathlib.Path,
    errors: Mapping[str, str],
  ) -> None:
    """Records the outcomes of `runs`, and advances the search."""
    scores = []
    for run, (point, k) in zip(runs, self._requests, strict=True):
      folder, score = root / run.folder, None
      if run.folder not in errors:
        score = self._score(folder)
      elif not running.divergence(folder):
        self.error = errors[run.folder]
      status = tuned.DIVERGED if score is None else tuned.OK
      status = tuned.FAILED if self.error else status
      values = self.space.values(point)
      self.trials.append(
        tuned.Trial(values, run.seed, bool(k), status, score, run.folder)
      )
      if self.error:
        self._requests = []
        return
      sign = -1 if self._goal.maximize else 1
      scores.append(math.inf if score is None else sign * score)
    try:
      self._requests = self._search.send(scores)
    except StopIteration as end:
      self._requests = []
      if end.value is None:
        self.error = self.error or 'all its trials have diverged'
      else:
        self._best = self.space.values(end.value.point)
        self._is_bracketed = end.value.is_bracketed

  def finals(self, seeds: Sequence[int]) -> dict[str, list[design.Run]]:
    """Returns the winner's runs in each scenario."""
    return {
      name: [self._final(own, x) for x in seeds]
      for name, own in self._scenarios.items()
      if not self.error
    }

  def runs_left(self, trials: int) -> int:
    """Returns an estimate of the runs that its search still needs."""
    if not self._requests:
      return 0
    return max(len(self._requests), trials + _CONFIRMATIONS - len(self.trials))

  def result(self, finals: Mapping[str, Sequence[design.Run]]) -> tuned.Arm:
    return tuned.Arm(
      name=self.name,
      settings=self._given,
      searched=[x.path for x in self.space.axes],
      best={} if self.error else self._best,
      is_bracketed=self._is_bracketed,
      trials=self.trials,
      has_validation=self._has_validation,
      error=self.error,
      finals=finals,
    )


class _Rounds:
  """Trains the runs that are missing, and shows the progress of the whole call."""

  def __init__(
    self,
    root: pathlib.Path,
    jobs: int,
    task: Task | running.Factory | None,
    processes: running.JobProcesses,
    metric: str,
  ) -> None:
    self.root, self._jobs, self._metric = root, jobs, metric
    self._task, self._processes = task, processes
    self._trained, self._trained_s = 0, 0.0
    self.errors: dict[str, str] = {}
    self.reuse = Reuse()

  def train(
    self, runs: Sequence[design.Run], left: int, *, keeps_models: bool
  ) -> list[design.Run]:
    """Returns the runs with their stored folders. `left` counts them and all later."""
    root, jobs, task = self.root, self._jobs, self._task
    runs = earlier_runs.continued(runs, root)
    todo = running.pending(runs, root, jobs, task, self.reuse, retries=False)
    for name in {x.folder for x in runs} - {x.folder for x in todo}:
      if text := running.divergence(root / name):
        self.errors[name] = text
    left -= len(runs) - len(todo)
    began = time.monotonic() - self._trained_s
    ended = running.train(todo, root, jobs, task, self._processes, keeps_models)
    for run, error in ended:
      if error:
        self.errors[run.folder] = error
      left -= 1
      self._trained += 1
      self._trained_s = time.monotonic() - began
      left_s = self._trained_s / self._trained * left
      logs.tell(
        'tune',
        f'[{self._trained}/{self._trained + left},'
        f' about {logs.duration_text(left_s)} left] {self._described(run, error)}',
      )
    return runs

  def _described(self, run: design.Run, error: str) -> str:
    """Describes a run with the number that counts, which a trial is selected by."""
    own = {k: x for k, x in run.settings.items() if k not in _OF_A_TRIAL}
    is_final, folder = own == run.settings, self.root / run.folder
    kind = 'final run' if is_final else 'search'
    values = [f'{k}={x}' for k, x in own.items() if k != 'method']
    outcome = running.outcome(folder, error)
    selected = self._metric if is_final else _on_validation(self._metric)
    for key in self._metric, selected:
      value = None if error else summary.stored_value(folder, key)
      if isinstance(value, float):
        outcome = f'{key} {value:.4g}'
    parts = [f'{run.arm} {kind}', *values, f'seed {run.seed}: {outcome}']
    return ', '.join(parts)


def _search_all(
  arms: Sequence[_Arm],
  rounds: _Rounds,
  seeds: Sequence[int],
  trials: int,
  finals: int,
) -> None:
  """Runs all searches to their end. Each arm will then need `finals` runs."""
  while planned := {x: runs for x in arms if (runs := x.runs(seeds))}:
    left = sum(x.runs_left(trials) + finals for x in arms if not x.error)
    every = [run for runs in planned.values() for run in runs]
    stored = iter(rounds.train(every, left, keeps_models=False))
    for arm, runs in planned.items():
      own = list(itertools.islice(stored, len(runs)))
      arm.learn(own, rounds.root, rounds.errors)
      if arm.error:
        logs.tell(logs.WARNING, f'the arm {arm.name} stops: {arm.error}')


def _report_all(
  arms: Sequence[_Arm], rounds: _Rounds, seeds: Sequence[int]
) -> list[tuned.Arm]:
  """Trains the winners, and leaves only their errors in `rounds`."""
  rounds.errors.clear()
  planned = [x.finals(seeds) for x in arms]
  every = [run for x in planned for runs in x.values() for run in runs]
  stored = iter(rounds.train(every, len(every), keeps_models=True))
  return [
    arm.result({k: list(itertools.islice(stored, len(seeds))) for k in finals})
    for arm, finals in zip(arms, planned, strict=True)
  ]


def _tuning_seeds(first: int, reported: Sequence[int]) -> list[int]:
  candidates = itertools.chain([first], itertools.count(first + _FURTHER_SEEDS))
  unused = (x for x in candidates if x not in reported)
  return list(itertools.islice(unused, search.SEEDS))


def _has_settings(named: object) -> bool:
  values = named.values() if isinstance(named, Mapping) else ()
  return bool(values) and all(isinstance(x, Mapping) for x in values)


def _check(call: _Call, jobs: int) -> None:
  _, arms, scenarios, trials, seeds, (_, _, target) = call
  named = 'a dictionary of settings for each name'
  is_few = type(trials) is int and 1 <= trials <= design.RUNS_MAX
  are_seeds = isinstance(seeds, Sequence) and {*map(type, seeds)} == {int}
  checks = (
    ('arms', arms, _has_settings(arms), named),
    ('scenarios', scenarios, _has_settings(scenarios), named),
    ('trials', trials, is_few, f'from 1 to {design.RUNS_MAX:,}'),
    ('seeds', seeds, are_seeds and len({*seeds}) == len(seeds), 'distinct integers'),
    ('target', target, isinstance(target, int | float | None), 'a held-out loss'),
    ('jobs', jobs, jobs >= 1, 'at least 1'),
  )  # fmt: skip
  if problems := [
    Problem(name, repr(value)[:200], expected, '')
    for name, value, is_valid, expected in checks
    if not is_valid
  ]:
    raise UserError(problems)


def _changed(config: ConfigDict) -> dict[str, object]:
  defaults = schema.flatten(config_lib.default_config().to_dict())
  flat = schema.flatten(config.to_dict())
  return {
    k: x for k, x in flat.items() if k not in defaults or x != defaults[k]
  }


def _command(call: _Call) -> str:
  if sys.argv[1:2] == ['tune']:
    return shlex.join(['diloco-jax', *sys.argv[1:]])
  arguments = call._asdict() | call.goal._asdict()
  del arguments['base'], arguments['goal']
  text = ', '.join(f'{k}={x!r}' for k, x in arguments.items())
  return f'diloco_jax.tune(config, workdir, {_ADDRESS.sub("", text)})'


def _tell_plan(arms: Sequence[_Arm], goal: tuned.Goal, trials: int) -> None:
  direction = 'maximizing' if goal.maximize else 'minimizing'
  logs.tell(
    'tune', f'{direction} {goal.metric}, with up to {trials} trials each'
  )
  for arm in arms:
    text = str(arm.space) or 'nothing to tune, so it runs as it is'
    logs.tell('tune', f'  {arm.name}: {text}')
  logs.tell(
    'tune', "final_eval_tokens replaces the config's metrics.eval_tokens"
  )


def _execute(
  call: _Call,
  workdir: locations.Location,
  jobs: int,
  task: Task | running.Factory | None,
  retrain: bool,
) -> tuple[list[reader.Row], str]:
  base, arms, scenarios, trials, seeds, goal = call
  own = [_Arm(str(k), x, call) for k, x in arms.items()]
  firsts = [run for x in own for run in x.first_runs]
  with (
    sweep_lib.opened(workdir, firsts, jobs, task) as root,
    running.JobProcesses() as processes,
  ):
    if root.with_name(results.PAGE).exists():
      reporting.warn(
        f"this replaces the sweep's tables and figures in {workdir}"
      )
    _tell_plan(own, goal, trials)
    if (
      retrain
    ):  # All are moved at once, so that an interrupt leaves none stale.
      for folder in sorted(root.iterdir()):
        running.move_aside(folder)
    rounds = _Rounds(root, jobs, task, processes, goal.metric)
    tuning_seeds = _tuning_seeds(base.seed, seeds)
    _search_all(own, rounds, tuning_seeds, trials, len(scenarios) * len(seeds))
    found = _report_all(own, rounds, seeds)
    compared = tuned.Comparison(
      found,
      scenarios,
      goal,
      trials,
      rounds.errors,
      frozenset(x for x in rounds.errors if running.divergence(root / x)),
      rounds.reuse.omissions,
      _changed(base),
      _command(call),
    )
    return paper.write(compared, root.parent)


@logs.each_warning_once()
def tune(
  config: conversion.AnyConfig,
  workdir: str | os.PathLike[str],
  *,
  arms: Mapping[str, design.Settings],
  scenarios: Mapping[str, design.Settings] | None = None,
  trials: int = 16,
  seeds: Sequence[int] = (1, 2, 3),
  metric: str = 'eval_loss',
  maximize: bool = False,
  target: float | None = None,
  jobs: int = 1,
  task: Task | running.Factory | None = None,
  retrain: bool = False,
) -> list[reader.Row]:
  """Tunes each arm in virtual time, compares the winners, and writes a paper's table.

  The same call continues after an interrupt, and extends to more trials, arms or seeds.

  Args:
    config: The settings that all runs share.
    workdir: Receives the runs, the tables, the figures and the winners. It may be a
      `gs://` or `s3://` URL.
    arms: The settings of each arm, by its name. Its learning rates are tuned. A
      `methods.Log` or `methods.Momentum` adds a value, and a number fixes one.
    scenarios: The settings of each scenario, by its name. The search uses the first.
    trials: The most points that each arm tries, without their confirmation.
    seeds: The seeds on which the winners are reported. The search uses others.
    metric: The key of a run's summary that is optimized, such as `eval_accuracy`.
    maximize: Whether higher values of the metric are better.
    target: The held-out loss whose time is reported. By default, all arms reach it.
    jobs: The number of runs at once. Above 1, each has a process.
    task: A task or a task factory, in place of the one that the config names.
    retrain: Whether to move all runs in `workdir` to `replaced/` and start again.

  Returns:
    A row for each scenario and arm. `best` holds the winner's values.

  Raises:
    UserError: An arm or a scenario is invalid, or `workdir` cannot be used.

  Example:
    >>> arms = {'DiLoCo': {'preset': 'diloco', 'inner.lr': 0.1}}
    >>> rows = diloco_jax.tune(
    ...   config, 'runs/paper', arms=arms, trials=1, seeds=[1], task=task
    ... )
    minimizing eval_loss...
    >>> sorted(rows[0]['best'])
    ['outer.lr']
  """
  given = arms, scenarios or {'default': {}}, trials, seeds, target
  arms, scenarios, trials, seeds, target = task_args.without_numpy(given)
  where, base = sweep_lib.checked(config, workdir, jobs, task)
  goal = tuned.Goal(metric, maximize, target)
  call = _Call(base, arms, scenarios, trials, seeds, goal)
  _check(call, jobs)
  rows, text = _execute(call, where, jobs, task, retrain)
  print(text)  # noqa: T201
  return rows
