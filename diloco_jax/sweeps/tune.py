"""`tune`: searches each arm's hyperparameters, and compares the winners.

The searches advance in rounds, in which all arms' next runs train as one sweep, and
one scenario follows another. A call stores no state of its own.
Repeating it replays each search from the finished runs.
"""

from collections.abc import Mapping, Sequence, Sized
import itertools
import math
import os
import pathlib
import re
import shlex
import sys
import time

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.config import conversion
from diloco_jax.config import schema
from diloco_jax.config import task_args
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.host.fs import locations
from diloco_jax.runs.assembly import user_objects
from diloco_jax.sweeps import arm_search
from diloco_jax.sweeps import buckets
from diloco_jax.sweeps import comparable
from diloco_jax.sweeps import design
from diloco_jax.sweeps import earlier_runs
from diloco_jax.sweeps import paper
from diloco_jax.sweeps import running
from diloco_jax.sweeps import search
from diloco_jax.sweeps import sweep as sweep_lib
from diloco_jax.sweeps import trends
from diloco_jax.sweeps import tuned
from diloco_jax.sweeps.arm_search import Call
from diloco_jax.sweeps.reuse import Reuse
from diloco_jax.tasks.base import Task
from diloco_jax.telemetry import logs
from diloco_jax.telemetry.analysis import summary
from diloco_jax.telemetry.jsonl import Row

# Far from the seeds that users report, so that adding one of those changes no trial.
_FURTHER_SEEDS = 1000
_ADDRESS = re.compile(r' at 0x[0-9a-f]+')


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
      if not (keeps_models or buckets.url_of_run(root / name)):
        running.delete_models(root / name)  # A kill may have left them.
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
    own = {
      k: x for k, x in run.settings.items() if k not in arm_search.OF_A_TRIAL
    }
    is_final, folder = own == run.settings, self.root / run.folder
    kind = 'final run' if is_final else 'search'
    values = [f'{k}={x}' for k, x in own.items() if k != 'method']
    outcome = running.outcome(folder, error)
    selected = (
      self._metric if is_final else arm_search.on_validation(self._metric)
    )
    for key in self._metric, selected:
      value = None if error else summary.stored(folder).get(key)
      if isinstance(value, float):
        outcome = f'{key} {value:.4g}'
    parts = [f'{run.arm} {kind}', *values, f'seed {run.seed}: {outcome}']
    return ', '.join(parts)


def _search_scenario(
  searches: Sequence[arm_search.Search], rounds: _Rounds, later: int
) -> None:
  """Runs these searches to their end. About `later` runs will follow them."""
  call = searches[0].arm.call
  seeds = _tuning_seeds(call.base.seed, call.seeds)
  while planned := {x: runs for x in searches if (runs := x.runs(seeds))}:
    left = later + sum(x.runs_left() for x in searches)
    every = [run for runs in planned.values() for run in runs]
    stored = iter(rounds.train(every, left, keeps_models=False))
    for own, runs in planned.items():
      own.learn(
        list(itertools.islice(stored, len(runs))), rounds.root, rounds.errors
      )
      if own.error:
        where = f' in "{own.scenario}"' * (len(call.scenarios) > 1)
        logs.tell(
          logs.WARNING, f'the arm {own.arm.name} stops{where}: {own.error}'
        )


def _search_all(
  call: Call, arms: Sequence[arm_search.Arm], rounds: _Rounds
) -> list[tuned.Arm]:
  """Returns the winners of each scenario, whose runs are yet to be trained."""
  first, *others = call.scenarios
  finals = len(arms) * len(call.scenarios) * len(call.seeds)
  each = sum(bool(x.origin) for x in arms) * (
    call.trials + arm_search.CONFIRMATIONS
  )
  goes_on = call.each_scenario is not False
  searches = [arm_search.Search(x, first, x.origin) for x in arms]
  _search_scenario(searches, rounds, finals + goes_on * each * len(others))
  found = [x.result(first) for x in searches]
  for done, scenario in enumerate(others, 1):
    if goes_on:
      searches = [arm_search.Search(x.arm, scenario, x.best) for x in searches]
      _search_scenario(searches, rounds, finals + each * (len(others) - done))
    found += [x.result(scenario) for x in searches]
  return found


def _report_all(arms: Sequence[tuned.Arm], rounds: _Rounds) -> list[tuned.Arm]:
  """Trains the winners, and leaves only their errors in `rounds`."""
  rounds.errors.clear()
  every = [run for x in arms for run in x.finals]
  stored = iter(rounds.train(every, len(every), keeps_models=True))
  return [
    x._replace(finals=list(itertools.islice(stored, len(x.finals))))
    for x in arms
  ]


def _varied(call: Call) -> dict[str, dict[str, float]]:
  """Returns the value in each scenario of the one number that tells them apart."""
  shared = schema.flatten(call.base.to_dict())
  values: dict[str, Row] = {
    path: {k: x.get(path, shared.get(path)) for k, x in call.scenarios.items()}
    for own in call.scenarios.values()
    for path in own
  }
  differing = {
    k: x for k, x in values.items() if len({*map(repr, x.values())}) > 1
  }
  path = trends.varied({k: x.values() for k, x in differing.items()})
  return differing if path and len(differing) == 1 else {}


def _goal(
  metric: str, maximize: bool | None, target: float | None
) -> tuned.Goal:
  """Raises UserError unless the direction of the metric is known and plausible."""
  directions = {'loss': False, 'byte': False, 'accuracy': True}
  usual = directions.get(str(metric).rpartition('_')[2])
  if maximize is None and usual is not None:
    maximize = usual
  if not isinstance(maximize, bool):
    expected = (
      f'True or False (--maximize or --nomaximize) for the metric {metric}'
    )
    raise UserError([Problem('maximize', repr(maximize), expected, '')])
  if metric in ('eval_loss', 'eval_accuracy') and maximize != usual:
    got = f'{maximize}, which would choose the worst {metric}'
    raise UserError(
      [Problem('maximize', got, '', 'remove it, or name another metric')]
    )
  return tuned.Goal(metric, maximize, target)


def _tuning_seeds(first: int, reported: Sequence[int]) -> list[int]:
  candidates = itertools.chain([first], itertools.count(first + _FURTHER_SEEDS))
  unused = (x for x in candidates if x not in reported)
  return list(itertools.islice(unused, search.SEEDS))


def _has_settings(named: object) -> bool:
  values = named.values() if isinstance(named, Mapping) else ()
  return bool(values) and all(isinstance(x, Mapping) for x in values)


def _check(call: Call, jobs: int) -> None:
  _, arms, scenarios, trials, seeds, (_, _, target), each_scenario = call
  groups = [x for x in (arms, scenarios, seeds) if isinstance(x, Sized)]
  if (count := math.prod(map(len, groups))) > design.RUNS_MAX:
    got, expected = f'{count:,} final runs', f'at most {design.RUNS_MAX:,}'
    raise UserError([Problem('arms, scenarios, seeds', got, expected, '')])
  named = 'a dictionary of settings for each name'
  is_few = type(trials) is int and 1 <= trials <= design.RUNS_MAX
  are_seeds = isinstance(seeds, Sequence) and {*map(type, seeds)} == {int}
  checks = (
    ('arms', arms, _has_settings(arms), named),
    ('scenarios', scenarios, _has_settings(scenarios), named),
    ('trials', trials, is_few, f'from 1 to {design.RUNS_MAX:,}'),
    ('seeds', seeds, are_seeds and len({*seeds}) == len(seeds), 'distinct integers'),
    ('target', target, isinstance(target, int | float | None), 'a held-out loss'),
    ('each_scenario', each_scenario, isinstance(each_scenario, bool | None), 'True or False'),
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


def _command(call: Call) -> str:
  if sys.argv[1:2] == ['tune']:
    return shlex.join(['diloco-jax', *sys.argv[1:]])
  arguments = call._asdict() | call.goal._asdict()
  del arguments['base'], arguments['goal']
  text = ', '.join(f'{k}={x!r}' for k, x in arguments.items())
  return f'diloco_jax.tune(config, workdir, {_ADDRESS.sub("", text)})'


def _tell_plan(
  arms: Sequence[arm_search.Arm], goal: tuned.Goal, trials: int
) -> None:
  direction = 'maximizing' if goal.maximize else 'minimizing'
  logs.tell(
    'tune', f'{direction} {goal.metric}, with up to {trials} trials each'
  )
  for arm in arms:
    text = str(arm.space) or 'nothing to tune, so it runs as it is'
    logs.tell('tune', f'  {arm.name}: {text}')
  if 'metrics.eval_tokens' in _changed(arms[0].call.base):
    logs.tell(
      'tune', "final_eval_tokens replaces the config's metrics.eval_tokens"
    )


def _execute(
  call: Call,
  workdir: locations.Location,
  jobs: int,
  task: Task | running.Factory | None,
  retrain: bool,
) -> tuple[list[Row], str]:
  base, arms, scenarios, trials, _, goal, _ = call
  own = [arm_search.Arm(str(k), x, call) for k, x in arms.items()]
  firsts = [run for x in own for run in x.first_runs]
  with (
    sweep_lib.opened(workdir, firsts, jobs, task, paper.PAGE) as root,
    running.JobProcesses() as processes,
  ):
    if (
      common := comparable.without_caps(base, firsts, task, root)
    ) is not base:
      call = call._replace(base=common)
      own = [arm_search.Arm(str(k), x, call) for k, x in arms.items()]
    _tell_plan(own, goal, trials)
    is_open = call.each_scenario is None and len(scenarios) > 1 and not retrain
    if is_open and paper.has_kept_winners(root.parent):
      call = call._replace(each_scenario=False)
      logs.tell(
        'tune',
        'all scenarios keep the winners of the first, as in the stored table; pass'
        ' each_scenario=True (--each_scenario) to tune each of them',
      )
    if retrain:
      # All are moved at once, so that an interrupt leaves none stale.
      for folder in sorted(root.iterdir()):
        running.move_aside(folder)
    rounds = _Rounds(root, jobs, task, processes, goal.metric)
    found = _report_all(_search_all(call, own, rounds), rounds)
    compared = tuned.Comparison(
      found,
      scenarios,
      goal,
      trials,
      rounds.errors,
      frozenset(x for x in rounds.errors if running.divergence(root / x)),
      _changed(base),
      _command(call),
      _varied(call),
    )
    return paper.write(compared, root.parent)


@logs.each_warning_once()
def tune(
  config: conversion.AnyConfig,
  workdir: str | os.PathLike[str],
  *,
  arms: Mapping[str, design.Settings],
  scenarios: Mapping[str, design.Settings] | None = None,
  each_scenario: bool | None = None,
  trials: int = 16,
  seeds: Sequence[int] = (1, 2, 3),
  metric: str = 'eval_loss',
  maximize: bool | None = None,
  target: float | None = None,
  jobs: int = 1,
  task: Task | running.Factory | None = None,
  callback: object = None,
  retrain: bool = False,
) -> list[Row]:
  """Tunes each arm in virtual time, compares the winners, and writes a paper's table.

  The same call continues after an interrupt, and extends to more trials, arms or seeds.

  Args:
    config: The settings that all runs share.
    workdir: Receives the runs, the tables, the figures and the winners. It may be a
      `gs://` or `s3://` URL.
    arms: The settings of each arm, by its name. Its learning rates are tuned. A
      `methods.Log` or `methods.Momentum` adds a value, and a number fixes one.
    scenarios: The settings of each scenario, by its name.
    each_scenario: Whether each is tuned, or keeps the winners of the first. By
      default each is, unless the table in `workdir` has kept them.
    trials: The most points that each search tries, without their confirmation.
    seeds: The seeds on which the winners are reported. The search uses others.
    metric: The key of a run's summary that is optimized, such as `eval_accuracy`.
    maximize: Whether higher values of the metric are better. It is needed unless the
      name ends in `loss` or `accuracy`.
    target: The held-out loss whose time is reported. By default, all healthy
      runs end at or below it.
    jobs: The number of runs at once. Above 1, each has a process.
    task: A task or a task factory, in place of the one that the config names.
    callback: Replaces `metrics.callback`, as in `run`. Its metrics are drawn.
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
  where, base = sweep_lib.checked(
    config, workdir, jobs, task, callback=callback
  )
  goal = _goal(metric, maximize, target)
  call = Call(base, arms, scenarios, trials, seeds, goal, each_scenario)
  _check(call, jobs)
  with user_objects.with_rates_for(task):
    rows, text = _execute(call, where, jobs, task, retrain)
  print(text)  # noqa: T201
  return rows
