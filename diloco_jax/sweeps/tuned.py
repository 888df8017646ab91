"""What `tune` has found for each arm, from which its tables and figures are made."""

import collections
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from diloco_jax.sweeps import design

OK, DIVERGED, FAILED = 'ok', 'diverged', 'failed'


class Goal(NamedTuple):
  """What the search optimizes.

  Attributes:
    metric: A key of a run's summary, such as 'eval_loss'.
    maximize: Whether higher values are better.
    target: The held-out loss whose time is reported, or None for a default.
  """

  metric: str = 'eval_loss'
  maximize: bool = False
  target: float | None = None


class Trial(NamedTuple):
  """One run of the search.

  Attributes:
    values: The tuned values, by their dotted paths.
    seed: The seed of the run.
    confirms: Whether it repeats a point on another seed, which counts as no trial.
    status: OK, DIVERGED or FAILED.
    score: The metric on which the search selects, or None unless the status is OK.
    folder: The name of its directory in `runs/`.
  """

  values: Mapping[str, float]
  seed: int
  confirms: bool
  status: str
  score: float | None
  folder: str


class Arm(NamedTuple):
  """The result of one arm in one scenario.

  Attributes:
    name: The user's name for it.
    settings: Its fixed settings as the user gave them. A method may be a function.
    searched: The paths that were searched. It is empty if the arm ran as it is.
    best: The winner's values by path, also of those that follow a searched one.
    is_bracketed: Whether the winner has a worse neighbor on each side, or is at a limit.
    trials: Its runs, in order.
    has_validation: Whether it was selected on the task's validation split.
    error: Why the search has stopped without a winner, or ''.
    finals: The winner's runs, one for each seed. There are none after an error.
    scenario: The scenario of those runs.
    tuned_in: The scenario of the search.
  """

  name: str
  settings: design.Settings
  searched: Sequence[str]
  best: Mapping[str, float]
  is_bracketed: bool
  trials: Sequence[Trial]
  has_validation: bool
  error: str
  finals: Sequence[design.Run]
  scenario: str
  tuned_in: str

  @property
  def varied(self) -> list[str]:
    """The searched paths for which its trials have more than one value."""
    values = {k: {x.values[k] for x in self.trials} for k in self.searched}
    return [k for k, x in values.items() if len(x) > 1]

  def is_indifferent_to(self, path: str) -> bool:
    """Returns whether trials differ only in this path, and then always tie."""
    scores = collections.defaultdict(list)
    for trial in self.trials:
      others = [trial.values[k] for k in self.searched if k != path]
      scores[trial.seed, *others].append(trial.score)
    compared = [set(x) for x in scores.values() if len(x) > 1]
    return bool(compared) and all(
      len(x) == 1 and None not in x for x in compared
    )


class Comparison(NamedTuple):
  """Everything that one call of `tune` has produced.

  Attributes:
    arms: The arms of each scenario in turn, both in the user's order.
    scenarios: The settings of each scenario.
    goal: What was optimized.
    trials: The limit on each arm's trials.
    errors: The message of each final run that has failed or diverged, by its folder.
    diverged: The folders among them whose runs have diverged.
    config: The settings that all runs share and that differ from the defaults.
    command: The command line or the call, as text.
    varied: The one numeric setting in which the scenarios differ, with its value in
      each of them. Otherwise it is empty.
  """

  arms: Sequence[Arm]
  scenarios: Mapping[str, design.Settings]
  goal: Goal
  trials: int
  errors: Mapping[str, str]
  diverged: frozenset[str]
  config: Mapping[str, object]
  command: str
  varied: Mapping[str, Mapping[str, float]]

  @property
  def searches(self) -> list[Arm]:
    """The arms in the scenarios in which they were tuned."""
    return [x for x in self.arms if x.scenario == x.tuned_in]

  @property
  def split(self) -> str:
    """The name of the reported data. It is 'validation' if it chose a winner."""
    has_chosen = any(x.best and not x.has_validation for x in self.arms)
    return 'validation' if has_chosen else 'held-out'

  def named(self, arm: Arm) -> str:
    """Returns an arm's name, with its scenario if several were searched."""
    has_several = len({x.tuned_in for x in self.arms}) > 1
    return arm.name + f' in "{arm.tuned_in}"' * has_several
