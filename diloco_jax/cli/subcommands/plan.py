"""`plan`: estimates the time, cost, memory and traffic of a run."""

import bisect
from collections.abc import Sequence
import contextlib
import copy
import shlex

from absl import flags

from diloco_jax import config as config_lib
from diloco_jax.cli import output
from diloco_jax.cli import parser
from diloco_jax.cli import sweep_flags
from diloco_jax.cli import usage
from diloco_jax.config import builtin
from diloco_jax.config import files
from diloco_jax.config import method as method_lib
from diloco_jax.config import overrides
from diloco_jax.config import pretraining
from diloco_jax.config import task_args
from diloco_jax.config import tasks
from diloco_jax.config.schema import ONE_PROGRAM
from diloco_jax.config.schema import RunConfig
from diloco_jax.errors import Problem
from diloco_jax.errors import UserError
from diloco_jax.planner import budget
from diloco_jax.planner import estimate
from diloco_jax.planner import proposal
from diloco_jax.planner import report
from diloco_jax.planner import retargeting
from diloco_jax.planner import waste
from diloco_jax.runs.assembly import settling
from diloco_jax.telemetry import logs
from diloco_jax.training import topologies

_BUDGET_FLAGS = ('link_mbps', 'price', 'hours')
_FOR_A_LENGTH = 'set data.path to the output of `tokenize`, or use steps in place of data.epochs'
_SIZED = 'pretrain'  # The config that takes a size.


def _refuse_budget(
  args: flags.FlagValues,
  got: str,
  fix: str = '',
  names: Sequence[str] = _BUDGET_FLAGS,
) -> None:
  if named := [f'--{x}' for x in names if args[x].present]:
    raise UserError([Problem(', '.join(named), got, '', fix)])


def _with_length(run: RunConfig) -> RunConfig | None:
  """Returns the run with its steps, or None if only its corpus could tell them."""
  if not getattr(run.data, 'epochs', 0):
    return run
  from diloco_jax.data.text.token_cache import prepared

  paths = [getattr(x.data, 'path', '') for x in overrides.of_workers(run)]
  with contextlib.suppress(UserError):  # The tokens may be on other machines.
    if all(path and prepared.stored(path) for path in paths):
      return settling.with_epochs(run)
  return None


class _Question:
  """A config with the user's flags, on the devices and the link that they name."""

  def __init__(self, args: flags.FlagValues, name: str = '') -> None:
    """`name` replaces --config. Raises UserError."""
    self.name = name or parser.config_name(args)
    self.given = parser.settings(args)
    self._args = args
    self._config = copy.deepcopy(args.config)
    if name:
      self._config, _ = files.load(name)
      method_lib.declare(self._config, self.given)
      self._config.update_from_flattened_dict(self.given)
    self.own_topology = self._config.mesh.topology
    if args.topology is not None:
      self._config.mesh.topology = args.topology
    self.fitted: dict[str, int] = {}
    self.has_length = (
      True  # It is false if the steps of `data.epochs` are unknown.
    )
    run = self.resolve({})
    self.fitted = retargeting.for_plan(run, self.own_topology, self.given)
    self.link = budget.link_of(run, args.link_mbps)

  def resolve(self, changes: proposal.Settings) -> RunConfig:
    config, changes = copy.deepcopy(self._config), {**self.fitted, **changes}
    config.update_from_flattened_dict(changes)
    run = config_lib.resolve(
      config, flags={*self.given, *changes}, async_mode=self._args.async_mode
    )
    counted = _with_length(run)
    self.has_length = counted is not None
    return counted or run

  def for_link(self) -> proposal.Settings:
    is_simulated = self._config.launch.runtime == 'virtual'
    link = None if is_simulated else self.link
    return proposal.for_link(self.resolve, self.given, link)

  def propose(self) -> proposal.Proposal:
    is_moved = self._config.mesh.topology != self.own_topology
    may_split = is_moved and 'inner.accumulate' not in self.given
    changes = {**self.fitted, **self.for_link()}
    return proposal.fitted(self.resolve, changes, may_split=may_split)

  def command(self, found: proposal.Proposal) -> str:
    """Returns the command that starts the proposed run."""
    run, settings = found.run, {**self.given, **found.changes}
    is_remote = run.launch.runtime == 'processes' and (
      run.mesh.topology or self.link
    )
    # Without a topology in the config, islands may have other GPUs.
    if self._args.topology is not None and (self.own_topology or not is_remote):
      settings['mesh.topology'] = self._args.topology
    if is_remote:
      settings = {k: x for k, x in settings.items() if not k.endswith('_mbps')}
    words = ['syncer' if is_remote else 'train', f'--config={self.name}']
    words += [f'--config.{path}={x}' for path, x in settings.items()]
    if self._args.async_mode is not None:
      words.append(f'--async_mode={self._args.async_mode}')
    if is_remote and run.task == tasks.LANGUAGE_MODEL and not run.data_source:
      words.append('--config.data.path=tokens')
    words += ['--workdir=run', *['--advertise=HOST:8476'] * bool(is_remote)]
    return shlex.join([usage.PROGRAM, *words])


def _largest_size(args: flags.FlagValues) -> str:
  """Returns the largest size that finishes within --hours, or ''."""

  def is_too_large(size: str) -> bool:
    question = _Question(args, f'{_SIZED}:{size}')
    run = question.resolve(question.for_link())
    return not proposal.finishes(run, question.link, args.hours)

  sizes = list(pretraining.SHAPES)
  finishing = bisect.bisect_left(sizes, True, key=is_too_large)
  return sizes[finishing - 1] if finishing else ''


def _answer(args: flags.FlagValues) -> tuple[_Question, str]:
  """Returns what to plan, and a sentence about --hours."""
  question = _Question(args)
  is_asked = any(args[x].present for x in _BUDGET_FLAGS)
  run = question.resolve({})
  if run.launch.runtime == 'virtual':
    _refuse_budget(args, 'a run in virtual time', 'plan the real run')
  if not question.has_length:
    got = 'data.epochs of data whose size is unknown'
    _refuse_budget(args, got, _FOR_A_LENGTH, ('price', 'hours'))
  if is_asked and not estimate.traced_plan(run).step_s:
    _refuse_budget(
      args, 'an unknown step time', 'add --topology, such as h100:1'
    )
  name, _, chosen = question.name.partition(':')
  if args.hours is None or builtin.find(name) != builtin.FILES[_SIZED]:
    return question, ''
  size = _largest_size(args)
  if not chosen:
    question = _Question(
      args, f'{name}:{size or next(iter(pretraining.SHAPES))}'
    )
  return question, f'the largest size that finishes is {size or "none of them"}'


def main(args: flags.FlagValues, words: Sequence[str]) -> int:
  if any(args[x].present for x in ('grid', 'arms', 'seeds', 'baseline')):
    _refuse_budget(args, 'the plan of a sweep', 'plan one run')
    return _plan_sweep(args)
  if args.config is None or args.config.launch.runtime == ONE_PROGRAM:
    return _plan_one_program(args)
  with output.diverted(), logs.each_warning_once():
    question, largest = _answer(args)
    found = question.propose()
    run, changes, plan, compiled = found
    # On a TPU slice the launchers set the processes themselves.
    is_tpu = topologies.tpu(plan.topology)
    if told := [x for x in changes if x != 'mesh.processes' or not is_tpu]:
      shown = ' '.join(f'--config.{x}={changes[x]}' for x in told)
      logs.tell(logs.WARNING, f'the plan is for these settings: {shown}')
    fits = report.fits(plan, compiled)
    leaner = waste.of_plan(run, plan, compiled) if fits else None
  totals = None
  if plan.step_s and not plan.virtual:
    totals = budget.totals(run, plan, question.link)
  # Otherwise the islands would hardly train one model.
  if totals and totals.is_link_bound and 'sync.period' not in question.given:
    fits = False
  command = question.command(found) if fits and not is_tpu else None
  if args.json:
    known = totals._asdict() if totals and question.has_length else None
    further = {'totals': known, 'command': command}
    print(report.as_json(plan, compiled, leaner, **further))  # noqa: T201
    return int(not fits)
  is_brief = fits and any(args[x].present for x in _BUDGET_FLAGS)
  describe = report.brief_lines if is_brief else report.lines
  lines = [*describe(plan, compiled, leaner)]
  if totals and question.has_length:
    lines += ['', *proposal.totals_lines(found, question.link, args.price)]
  elif totals:
    lines += [
      '',
      f'the length of the run is unknown, and the figures above assume {run.steps} steps',
      f'  to count its time and cost, {_FOR_A_LENGTH}',
    ]
  if totals:
    lines += proposal.exchange_lines(found, question.link)
  if totals and args.hours:
    verdict = (
      'finishes' if totals.seconds <= 3600 * args.hours else 'DOES NOT FINISH'
    )
    sentence = f'  {question.name} {verdict} in {args.hours:g} hours'
    lines.append('; '.join(filter(None, [sentence, largest])))
  if command:
    lines += ['', 'start it with', f'  {command}']
  print('\n'.join(lines))  # noqa: T201
  return int(not fits)


def _plan_one_program(args: flags.FlagValues) -> int:
  with output.diverted():
    run = parser.planned_run(args)
  _refuse_budget(args, ONE_PROGRAM, 'plan islands with links between them')
  from diloco_jax.runtimes.one_program import planning

  with output.diverted() if args.json else contextlib.nullcontext():
    program = planning.make(run)
  print(program.as_json() if args.json else '\n'.join(program.lines()))  # noqa: T201
  return 0 if program.fits else 1


def _plan_sweep(args: flags.FlagValues) -> int:
  sweep_flags.check('plan', args)
  if args.async_mode is not None or args.config.launch.runtime == ONE_PROGRAM:
    got = ONE_PROGRAM if args.async_mode is None else '--async_mode'
    fix = 'plan each run by itself'
    raise UserError([Problem('the plan of a sweep', got, '', fix)])
  if args.topology is not None:
    args.config.mesh.topology = args.topology
  with output.diverted(), logs.each_warning_once():
    from diloco_jax.sweeps import design
    from diloco_jax.sweeps import planning
    from diloco_jax.sweeps import sweep as sweep_lib

    grid, arms = design.with_method_names(
      sweep_lib.parse_grid(args.config, args.grid or ()),
      task_args.without_numpy(sweep_lib.load_arms(args.arms))
      if args.arms
      else {},
    )
    seeds = args.seeds or [args.config.seed]
    runs = design.runs(args.config, grid, arms, seeds, baseline=args.baseline)
    found = planning.arms(runs)
  lines = planning.lines(found, args.config.mesh.topology)
  print(planning.as_json(found) if args.json else '\n'.join(lines))  # noqa: T201
  return 0 if all(x.fits for x in found) else 1
