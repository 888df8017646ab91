r"""Parity: four islands against data-parallel training at equal total tokens.

Question: how much held-out loss does it cost to train four islands of batch 8
that exchange fragments asynchronously, instead of one program with batch 32?

  python experiments/parity/run.py                the whole study, about 45
                                                  minutes on two cores; it
                                                  resumes where it was stopped
  python experiments/parity/run.py --smoke        four islands against one
                                                  island alone; about 3 minutes
  python experiments/parity/run.py --table        only the tables, from
                                                  results.jsonl

Every run is `python -m diloco_jax train` with the quickstart configuration
and the flags of its arm; one line a run goes to results.jsonl.
"""

from collections.abc import Iterable, Sequence
import json
import pathlib
import statistics
import subprocess
import sys
import tempfile
import time

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[1]
sys.path.insert(0, str(ROOT))

from experiments import plots  # noqa: E402
from experiments import results  # noqa: E402
from experiments import sweeps  # noqa: E402

DECOUPLED = 'decoupled'
DATA_PARALLEL = 'data_parallel'
ALONE = 'alone'
ARMS = {
  # Flags beside the quickstart's.
  DECOUPLED: (),
  'momentum 0.5': ('--config.outer.momentum=0.5',),
  'momentum 0.5, overwrite': (
    '--config.outer.momentum=0.5', '--config.sync.adopt=overwrite',
  ),
  'momentum 0.5, plain mean': (
    '--config.outer.momentum=0.5', '--config.sync.merge=mean',
  ),
  'lr 0.7, momentum 0.9': (
    '--config.outer.lr=0.7', '--config.outer.momentum=0.9',
  ),
  'overwrite': ('--config.sync.adopt=overwrite',),
  'plain mean': ('--config.sync.merge=mean',),
  DATA_PARALLEL: ('--config.preset=data_parallel',),
  ALONE: ('--config.preset=data_parallel', '--config.islands=1'),
}  # fmt: skip
SETTINGS = tuple(x for x in ARMS if x not in (DATA_PARALLEL, ALONE))
RATES = (3e-3, 6e-3, 1.2e-2)
STEPS = (600, 1500)
KEPT = (
  'eval_loss', 'eval_accuracy', 'merges', 'effective_h', 'islands_committed',
  'inner_steps_total', 'tokens_trained', 'tokens_merged', 'wall_s',
)  # fmt: skip
GAIN_MIN = 0.02  # of the smoke test
SMOKE_RATE = 1.2e-2  # the quickstart's


def run_one(arm: str, seed: int, steps: int, rate: float) -> dict:
  """One run in a process of its own; returns its line."""
  with tempfile.TemporaryDirectory() as folder:
    workdir = pathlib.Path(folder) / 'run'
    command = [
      sys.executable, '-m', 'diloco_jax', 'train',
      '--config=experiments/configs/quickstart.py', f'--workdir={workdir}',
      f'--config.seed={seed}', f'--config.steps={steps}',
      f'--config.inner.lr={rate}', '--config.metrics.eval_every_s=0.0',
      '--config.metrics.tensorboard=False', *sweeps.MEASURED_WITH_FLAGS,
      *ARMS[arm],
    ]  # fmt: skip
    done = subprocess.run(
      command, cwd=ROOT, capture_output=True, text=True, check=False
    )
    if done.returncode:
      sys.exit(f'{" ".join(command)}\n{done.stdout}{done.stderr}')
    summary = json.loads((workdir / 'summary.json').read_text())
  line = {'arm': arm, 'seed': seed, 'steps': steps, 'lr': rate}
  return line | {name: summary[name] for name in KEPT}


def find(rows: Iterable[dict], **wanted: object) -> list[dict]:
  return [row for row in rows if all(row[k] == v for k, v in wanted.items())]


def ensure(arm: str, seed: int, steps: int, rate: float, again: bool) -> None:
  """Do a run, unless it has its line."""
  if find(results.read(HERE, again), arm=arm, seed=seed, steps=steps, lr=rate):
    return
  began = time.monotonic()
  line = run_one(arm, seed, steps, rate)
  results.keep(HERE, line, (*results.KEY, 'lr'))
  print(
    f'{arm}, seed {seed}, {steps} steps, lr {rate:g}: '
    f'{line["eval_loss"]:.4f} ({time.monotonic() - began:.0f} s)',
    flush=True,
  )


def best_rate(rows: list[dict], arm: str) -> float:
  tried = find(rows, arm=arm, seed=0, steps=STEPS[0])
  return min(tried, key=lambda row: row['eval_loss'])['lr']


def study(seeds: Sequence[int], again: bool) -> None:
  sides = (DECOUPLED, DATA_PARALLEL)
  for arm in sides:
    for rate in RATES:
      ensure(arm, 0, STEPS[0], rate, again)
  rates = {arm: best_rate(results.read(HERE), arm) for arm in sides}
  for arm in SETTINGS:
    ensure(arm, 0, STEPS[0], rates[DECOUPLED], again)
  for steps in STEPS:
    for seed in seeds:
      for arm in sides:
        ensure(arm, seed, steps, rates[arm], again)


def at_equal_tokens(rows: list[dict], steps: int) -> dict[str, list[float]]:
  """Losses of both sides at their best rates, for seeds that both have."""
  losses = {}
  for arm in (DATA_PARALLEL, DECOUPLED):
    found = find(rows, arm=arm, steps=steps, lr=best_rate(rows, arm))
    losses[arm] = {row['seed']: row['eval_loss'] for row in found}
  both = sorted(losses[DATA_PARALLEL].keys() & losses[DECOUPLED].keys())
  return {arm: [x[seed] for seed in both] for arm, x in losses.items()}


def more_tokens(rows: list[dict], steps: int) -> str:
  """What the islands trained on beyond the other side's tokens."""
  trained = {}
  for arm in (DATA_PARALLEL, DECOUPLED):
    found = find(rows, arm=arm, steps=steps, lr=best_rate(rows, arm))
    trained[arm] = {row['seed']: row['tokens_trained'] for row in found}
  both = trained[DATA_PARALLEL].keys() & trained[DECOUPLED].keys()
  more = [
    100 * (trained[DECOUPLED][x] / trained[DATA_PARALLEL][x] - 1) for x in both
  ]
  return f'{statistics.mean(more):+.1f}%'


def parity_rows(rows: list[dict]) -> Iterable[tuple]:
  for steps in STEPS:
    losses = at_equal_tokens(rows, steps)
    one, four = losses[DATA_PARALLEL], losses[DECOUPLED]
    if not one:
      continue
    costs = [100 * (b / a - 1) for a, b in zip(one, four, strict=True)]
    yield (
      steps,
      len(one),
      sweeps.spread(one),
      sweeps.spread(four),
      sweeps.spread(costs, '+.1f', '%'),
      more_tokens(rows, steps),
    )


def tables() -> str:
  """All tables of the study, from the raw lines."""
  rows = results.read(HERE)
  tried = [
    (arm, f'{row["lr"]:g}', f'{row["eval_loss"]:.4f}')
    for arm in (DATA_PARALLEL, DECOUPLED, 'momentum 0.5')
    for row in sorted(
      find(rows, arm=arm, seed=0, steps=STEPS[0]), key=lambda row: row['lr']
    )
  ]
  rate = best_rate(rows, DECOUPLED)
  settings = [
    (arm, f'{row["eval_loss"]:.4f}')
    for arm in SETTINGS
    for row in find(rows, arm=arm, seed=0, steps=STEPS[0], lr=rate)
  ]
  return '\n\n'.join(
    (
      'Held-out loss (nats per byte), mean and range:',
      sweeps.table(
        ('steps', 'seeds', 'data-parallel, batch 32', 'four islands, batch 8',
         'loss gap', 'extra tokens of the islands'),
        parity_rows(rows),
      ),
      'Inner learning rates (one seed, 600 steps):',
      sweeps.table(('arm', 'inner learning rate', 'held-out loss'), tried),
      f'Synchronization settings (one seed, 600 steps, inner lr {rate:g}):',
      sweeps.table(('setting', 'held-out loss'), settings),
      '![held-out loss by number of steps](results.png)',
    )
  )  # fmt: skip


def write_tables() -> None:
  """Put the tables between the markers of README.md, and draw the picture."""
  sweeps.put_tables(HERE, tables())
  rows = results.read(HERE)
  losses = {steps: at_equal_tokens(rows, steps) for steps in STEPS}
  plots.draw(
    HERE / 'results.png',
    {
      name: {steps: x[arm] for steps, x in losses.items() if x[arm]}
      for name, arm in (
        ('data-parallel, batch 32', DATA_PARALLEL),
        ('four islands, batch 8', DECOUPLED),
      )
    },
    xlabel='steps',
  )


def smoke(steps: int) -> None:
  """Four islands must beat one that is alone, at the same steps and seed."""
  losses = {
    arm: run_one(arm, 0, steps, SMOKE_RATE)['eval_loss']
    for arm in (ALONE, DECOUPLED)
  }
  gain = 1 - losses[DECOUPLED] / losses[ALONE]
  print(
    f'alone {losses[ALONE]:.4f}, four islands {losses[DECOUPLED]:.4f}: '
    f'{100 * gain:.1f} % lower, at least {100 * GAIN_MIN:.0f} % wanted'
  )
  if gain < GAIN_MIN:
    sys.exit(1)


def main() -> None:
  parser = results.parser(__doc__)
  parser.add_argument('--steps', type=int, default=600, help='of --smoke')
  args = parser.parse_args()
  if args.smoke:
    smoke(args.steps)
    return
  if not args.table:
    study(args.seeds, args.again)
  write_tables()
  print(tables())


if __name__ == '__main__':
  main()
