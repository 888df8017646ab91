"""The runner of the studies whose runs depend on the results of earlier runs.

A study is a folder with a `run.py` that names its arms. `main` hands the runs
that results.jsonl lacks to the runner of `diloco-jax sweep`, and prints the
tables of the rows.
"""

import argparse
from collections.abc import Callable, Iterable, Mapping, Sequence
import dataclasses
import json
import math
import os
import pathlib
import statistics
import sys
import time
from typing import Any

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parent
sys.path.insert(0, str(ROOT))

from experiments import in_process  # noqa: E402
from experiments import results  # noqa: E402

KEPT = (
  'eval_loss', 'merges', 'effective_h', 'islands_committed', 'goodput',
  'inner_steps_total', 'tokens_trained', 'tokens_merged', 'tokens_lost',
  'bytes_up', 'bytes_down',
)  # fmt: skip
SMOKE_STEPS = 24
Row = results.Row


def usual() -> Any:
  """The configuration of most studies."""
  from experiments.configs import study

  return study.get_config()


@dataclasses.dataclass(frozen=True)
class Arm:
  """One setting of a study.

  Attributes:
    name: in the tables.
    config: dotted path -> value, beside the study's configuration.
    start: makes the configuration that `config` changes.
  """

  name: str
  config: Mapping[str, Any] = dataclasses.field(default_factory=dict)
  start: Callable[[], Any] = usual


@dataclasses.dataclass(frozen=True)
class Run:
  """One line of results.jsonl."""

  arm: Arm
  seed: int
  steps: int

  @property
  def key(self) -> tuple[str, int, int]:
    return self.arm.name, self.seed, self.steps


@dataclasses.dataclass(frozen=True)
class Study:
  """A question with its runs.

  Attributes:
    folder: where run.py and results.jsonl are.
    runs: given steps and seeds, and the lines so far: what is still wanted.
      Called again when all of it is there, until it asks for nothing new.
    tables: of the lines, in Markdown.
    smoke: arms that show, in a few steps each, that the study runs.
    curves: of the lines, for the picture: name -> x -> name of an arm, whose
      held-out losses are drawn, or the values themselves.
    xlabel: what the x of the curves are.
    label: what the values are.
    steps: global steps of a run, where no flag says otherwise.
  """

  folder: pathlib.Path
  runs: Callable[[int, Sequence[int], list[Row]], Iterable[Run]]
  tables: Callable[[list[Row]], str]
  smoke: tuple[Arm, ...]
  curves: Callable[
    [list[Row]], Mapping[str, Mapping[Any, str | Sequence[float]]]
  ]
  xlabel: str = ''
  label: str = 'held-out loss, nats per byte'
  steps: int = 600


def share_compiled() -> None:
  """Use what other runs compiled; before jax is imported."""
  os.environ.setdefault('JAX_PLATFORMS', 'cpu')
  os.environ['JAX_COMPILATION_CACHE_DIR'] = str(ROOT / 'runs' / 'cache')
  os.environ['JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS'] = '0'
  os.environ['JAX_PERSISTENT_CACHE_MIN_ENTRY_SIZE_BYTES'] = '-1'
  # On CPU the scratch memory of a step is mapped anew each time once it exceeds
  # 32 MiB. Huge pages spare the processes started from here most of its faults.
  os.environ.setdefault('GLIBC_TUNABLES', 'glibc.malloc.hugetlb=1')


def run_one(run: Run) -> Row:
  """One run in virtual time; returns its line."""
  from diloco_jax import config as config_lib
  from diloco_jax.runs import assembly

  config = run.arm.start()
  config.seed = run.seed
  config.steps = run.steps
  config.update_from_flattened_dict(dict(run.arm.config))
  resolved = config_lib.resolve(config)

  began = time.monotonic()
  result = in_process.run_in_virtual_time(
    assembly.make_task(resolved), resolved
  )
  line = {'arm': run.arm.name, 'seed': run.seed, 'steps': run.steps}
  line |= {name: result.summary[name] for name in KEPT}
  line['virtual_s'] = round(result.tape[-1]['t_s'], 1)
  line['took_s'] = round(time.monotonic() - began, 1)
  return line


def missing(study: Study, args: argparse.Namespace) -> list[Run]:
  """The runs that the flags ask for and that have no line yet."""
  done = results.read(study.folder, args.again)
  there = {(row['arm'], row['seed'], row['steps']) for row in done}
  runs = study.runs(args.steps, args.seeds, results.read(study.folder))
  wanted = {run.key: run for run in runs if args.arms in run.arm.name}
  return [run for key, run in wanted.items() if key not in there]


def _minutes(study: Study, todo: Sequence[Run], jobs: int) -> str:
  """Estimates how long the runs will take, from the finished ones."""
  seconds = [
    row['took_s'] / row['inner_steps_total']
    for row in results.read(study.folder)
    if row.get('inner_steps_total') and 'took_s' in row
  ]
  if not seconds:
    return 'of unknown duration'
  inner = sum(run.arm.config.get('islands', 4) * run.steps for run in todo)
  return f'about {statistics.median(seconds) * inner / jobs / 60:.0f} minutes'


def do(study: Study, args: argparse.Namespace) -> None:
  """Every run that is wanted and not there yet."""
  if not missing(study, args):
    print('every run has its line; --again repeats those of other commits')
    return
  from diloco_jax.sweeps import running

  while todo := missing(study, args):
    print(f'{len(todo)} runs, {_minutes(study, todo, args.jobs)}', flush=True)
    failed = []
    for run, line, error in running.attempts(run_one, todo, args.jobs):
      if line is None:
        failed.append(run.key)
      else:
        results.keep(study.folder, line)
      outcome = error or f'{line["eval_loss"]} ({line["took_s"]:.0f} s)'
      print(f'{run.arm.name}, seed {run.seed}: {outcome}', flush=True)
    if failed:
      sys.exit(f'these runs failed: {failed}')


# Tables.


def table(header: Sequence[str], body: Iterable[Sequence[Any]]) -> str:
  lines = ['| ' + ' | '.join(header) + ' |', '|' + '---|' * len(header)]
  lines += ['| ' + ' | '.join(map(str, row)) + ' |' for row in body]
  return '\n'.join(lines)


def spread(values: Sequence[float], form: str = '.4f', unit: str = '') -> str:
  """Mean and range; one value alone."""
  if len(values) == 1:
    return f'{values[0]:{form}}{unit}'
  mean, low, high = statistics.mean(values), min(values), max(values)
  return f'{mean:{form}}{unit} ({low:{form}} to {high:{form}})'


def losses(rows: Iterable[Row], arm: str, steps: int) -> dict[int, float]:
  """Held-out loss by seed."""
  return {
    row['seed']: row['eval_loss']
    for row in rows
    if row['arm'] == arm and row['steps'] == steps
  }


def _draw(study: Study, rows: list[Row]) -> None:
  """The picture of the runs of the usual length."""
  if not rows:
    return
  from experiments import plots

  steps = statistics.mode(row['steps'] for row in rows)
  curves = {
    name: {
      x: found
      for x, of in points.items()
      if (
        found := list(losses(rows, of, steps).values())
        if isinstance(of, str)
        else list(of)
      )
      and all(map(math.isfinite, found))
    }
    for name, points in study.curves(rows).items()
  }
  plots.draw(study.folder / 'results.png', curves, study.xlabel, study.label)


def parse(
  study: Study, doc: str, words: Sequence[str] | None = None
) -> argparse.Namespace:
  """The flags of a study; a mistake in them ends with exit code 2."""
  parser = results.parser(doc)
  parser.add_argument('--steps', type=int, default=study.steps, help='global')
  parser.add_argument('--arms', default='', help='only names that hold this')
  parser.add_argument('--jobs', type=int, default=os.cpu_count() or 1)
  args = parser.parse_args(words)
  if min(args.steps, args.jobs) < 1:
    parser.error('--steps and --jobs: expected at least 1')
  runs = study.runs(args.steps, args.seeds, results.read(study.folder))
  known = sorted({run.arm.name for run in runs})
  if not any(args.arms in name for name in known):
    parser.error(f'--arms: got {args.arms!r}, expected a part of {known}')
  return args


def main(study: Study, doc: str) -> None:
  args = parse(study, doc)
  share_compiled()
  if args.smoke:
    for arm in study.smoke:
      print(json.dumps(run_one(Run(arm, 0, SMOKE_STEPS))), flush=True)
    return
  if not args.table:
    do(study, args)
  _draw(study, results.read(study.folder))
  print(study.tables(results.read(study.folder)))
