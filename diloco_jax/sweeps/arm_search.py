"""The search of one arm in one scenario, as runs to train and their outcomes."""

from collections.abc import Mapping, Sequence
import copy
import math
import operator
import pathlib
from typing import NamedTuple

from ml_collections import ConfigDict

from diloco_jax import config as config_lib
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.runs.corpus import held_out
from diloco_jax.sweeps import comparable
from diloco_jax.sweeps import design
from diloco_jax.sweeps import results
from diloco_jax.sweeps import running
from diloco_jax.sweeps import search
from diloco_jax.sweeps import space
from diloco_jax.sweeps import tuned
from diloco_jax.telemetry import logs
from diloco_jax.telemetry import scalars
from diloco_jax.telemetry.analysis import comparison
from diloco_jax.telemetry.analysis import overview

# Only the final evaluation of a trial counts.
OF_A_TRIAL = {'metrics.brief': True, 'metrics.eval_every_steps': 10**9}
CONFIRMATIONS = search.CONFIRMED * (search.SEEDS - 1)
_ALL_TOKENS = comparable.UNCAPPED['eval_tokens']


class Call(NamedTuple):
  """The arguments of `tune` that decide its results."""

  base: ConfigDict
  arms: Mapping[str, design.Settings]
  scenarios: Mapping[str, design.Settings]
  trials: int
  seeds: Sequence[int]
  goal: tuned.Goal
  each_scenario: bool | None


def on_validation(metric: str) -> str:
  return metric.replace(scalars.EVAL, scalars.EVAL + held_out.VALIDATION, 1)


def _is_refusal(error: BaseException) -> bool:
  """Returns false if a method's function has failed in another way than a check."""
  if error.__cause__ is not None and isinstance(error, UserError):
    return _is_refusal(error.__cause__)
  return isinstance(error, UserError | ValueError | AssertionError)


class Arm:
  """The runs of one arm, at any point of its space and in any scenario."""

  def __init__(self, name: str, settings: design.Settings, call: Call) -> None:
    """Trains nothing. Raises UserError if it cannot run in every scenario."""
    self.name, self.call = name, call
    self.given = space.fixed(settings)
    _, named = design.with_method_names({}, {name: self.given})
    self._fixed = named[name]
    first = next(iter(call.scenarios))
    start = self.run(first, {}, call.base.seed).config
    self.space = space.of(name, settings, config_lib.resolve(start))
    self.origin = (0,) * len(self.space.axes)
    own_paths = {*self._fixed, *self.space.values(self.origin)}
    self.first_runs = []
    for scenario, own in call.scenarios.items():
      if both := sorted(own.keys() & own_paths):
        got = f'a value in the arm {name} and in the scenario {scenario}'
        raise UserError([Problem(both[0], got, 'one of them', '')])
      self.first_runs += self.finals(scenario, self.origin)
    # The search would take a refused start for a limit.
    self.trial(first, self.origin, call.base.seed)

  def run(
    self,
    scenario: str,
    values: design.Settings,
    seed: int,
    base: ConfigDict | None = None,
  ) -> design.Run:
    layers = self._fixed, self.call.scenarios[scenario], values
    base = self.call.base if base is None else base
    return design.of_arm(base, self.name or 'config', layers, seed)

  def finals(self, scenario: str, point: search.Point) -> list[design.Run]:
    """Returns a winner's runs, whose curves have the table's held-out sample."""
    values = self.space.values(point)
    runs = []
    for seed in self.call.seeds:
      metrics = config_lib.resolve(
        self.run(scenario, values, seed).config
      ).metrics
      base = copy.deepcopy(self.call.base)
      # It may refer lazily to the setting that changes next.
      base.metrics.final_eval_tokens = metrics.final_eval_tokens
      base.metrics.eval_tokens = metrics.final_eval_tokens or _ALL_TOKENS
      runs.append(self.run(scenario, values, seed, base))
    return runs

  def trial(self, scenario: str, point: search.Point, seed: int) -> design.Run:
    return self.run(scenario, {**self.space.values(point), **OF_A_TRIAL}, seed)


class Search:
  """It alternates between `runs` and `learn`.

  Attributes:
    best: The winner, or until there is one, the point at which the search starts.
  """

  def __init__(self, arm: Arm, scenario: str, start: search.Point) -> None:
    self.arm, self.scenario, self.error = arm, scenario, ''
    self.best = self._start = start
    self._is_bracketed = self._has_validation = False
    self._trials: list[tuned.Trial] = []
    units = [x.unit for x in arm.space.axes]
    made = search.Search(units, self._is_allowed, arm.call.trials)
    self._search = made.requests()
    self._requests = next(self._search) if units else []

  def _point(self, offset: search.Point) -> search.Point:
    return tuple(map(operator.add, self._start, offset))

  def _is_allowed(self, offset: search.Point) -> bool:
    """A value that the config or the method refuses lies beyond a limit."""
    arm, point = self.arm, self._point(offset)
    if self.error or not arm.space.has(point):
      return False
    values, names = arm.space.values(point), list(arm.call.scenarios)
    try:
      # Each later scenario may start from this point.
      for name in names[names.index(self.scenario) :]:
        arm.run(name, values, arm.call.base.seed)
    except UserError as error:
      if _is_refusal(error):
        logs.tell('tune', f'{arm.name} leaves out {values}: {error}')
      else:
        self.error = str(error)
      return False
    return True

  def runs(self, seeds: Sequence[int]) -> list[design.Run]:
    """Returns the runs of its next round, or none once the search has ended."""
    return [
      self.arm.trial(self.scenario, self._point(offset), seeds[k])
      for offset, k in ([] if self.error else self._requests)
    ]

  def _score(self, folder: pathlib.Path) -> float | None:
    """Returns a finished run's metric, or None if it has none or is untrained."""
    run = overview.load(folder)
    found = comparison.totals(run)
    name = self.arm.call.goal.metric
    own = on_validation(name)
    # A diverged trial may lack the key that the earlier ones had.
    self._has_validation |= own != name and own in found
    value = found.get(own if self._has_validation else name)
    # Every summary has an accuracy, which is None if the task reports none.
    is_evaluated = name.startswith(scalars.EVAL)
    known = run.history.totals.evaluation if is_evaluated else found
    if found['status'] != tuned.OK:
      self.error = f'a trial has the status {found["status"]}'
    elif results.flaw(run, found) == results.UNTRAINED:
      return None
    elif name not in known or not isinstance(value, int | float | None):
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
    for run, (offset, k) in zip(runs, self._requests, strict=True):
      folder, score = root / run.folder, None
      if run.folder not in errors:
        score = self._score(folder)
      elif not running.divergence(folder):
        self.error = errors[run.folder]
      status = tuned.DIVERGED if score is None else tuned.OK
      status = tuned.FAILED if self.error else status
      values = self.arm.space.values(self._point(offset))
      self._trials.append(
        tuned.Trial(values, run.seed, bool(k), status, score, run.folder)
      )
      if self.error:
        self._requests = []
        return
      sign = -1 if self.arm.call.goal.maximize else 1
      scores.append(math.inf if score is None else sign * score)
    try:
      self._requests = self._search.send(scores)
    except StopIteration as end:
      self._requests = []
      if end.value is None:
        text = 'all its trials have diverged, or have merged no update'
        self.error = self.error or text
      else:
        self.best = self._point(end.value.point)
        self._is_bracketed = end.value.is_bracketed

  def runs_left(self) -> int:
    """Returns an estimate of the runs that it still needs."""
    if self.error or not self._requests:
      return 0
    most = self.arm.call.trials + CONFIRMATIONS
    return max(len(self._requests), most - len(self._trials))

  def result(self, scenario: str) -> tuned.Arm:
    """Returns its winner, with the runs that report it in a scenario."""
    arm = self.arm
    return tuned.Arm(
      name=arm.name,
      settings=arm.given,
      searched=[x.path for x in arm.space.axes],
      best={} if self.error else arm.space.values(self.best),
      is_bracketed=self._is_bracketed,
      trials=self._trials,
      has_validation=self._has_validation,
      error=self.error,
      finals=[] if self.error else arm.finals(scenario, self.best),
      scenario=scenario,
      tuned_in=self.scenario,
    )
