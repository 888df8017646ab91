r"""ResNet-18 on digits: four islands, one job, and an island killed twice.

Question: does a network with BatchNorm reach on four islands the accuracy of
data-parallel training, and does it still where one of them dies twice?

  python experiments/studies/vision/run.py                the whole study; it resumes
                                                  where it was stopped
  python experiments/studies/vision/run.py --smoke        a small network, one kill
  python experiments/studies/vision/run.py --table        only the tables, from
                                                  results.jsonl

Every run is `python -m diloco_jax train` with resnet18_digits.py, one after
the other. Seed k holds out the k-th fifth of the digits, so that accuracies
are pooled over images that no run of that seed has seen.
"""

from collections.abc import Sequence
import json
import os
import pathlib
import signal
import statistics
import subprocess
import sys
import tempfile
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[3]))

from experiments import plots
from experiments import results
from experiments import study

HERE = pathlib.Path(__file__).parent
ISLANDS = 'four islands'
DATA_PARALLEL = 'data-parallel'
KILLED = 'one of them killed twice'
ARMS = {
  # Flags beside the configuration's. One program has the islands' batches.
  ISLANDS: (),
  DATA_PARALLEL: (
    '--config.preset=data_parallel', '--config.launch.pin_cores=False',
  ),
  KILLED: (),
}  # fmt: skip
VICTIM = 1
KILLS = (0.2, 0.6)  # of the global steps
STEPS = 192
KEPT = (
  'eval_accuracy', 'eval_loss', 'merges', 'effective_h', 'islands_committed',
  'inner_steps_total', 'tokens_trained', 'tokens_merged', 'tokens_lost',
  'goodput', 'wall_s',
)  # fmt: skip
SMOKE_STEPS = 120  # twelve seconds, so that the kill comes before the end
SMOKE = (
  '--config.islands=2', '--config.model.depth=10',
  '--config.model.width=8', '--config.data.batch=16',
  '--config.sync.period=8', '--config.launch.step_floor_ms=100.0',
  '--config.launch.restart.backoff_first_s=0.1',
)  # fmt: skip


def rows_of(path: pathlib.Path) -> list[dict]:
  """Those that are written whole."""
  if not path.exists():
    return []
  text = path.read_text('utf-8')
  return [
    json.loads(x) for x in text.splitlines(keepends=True) if x[-1] == '\n'
  ]


def victim(workdir: pathlib.Path) -> int | None:
  """The process of the island that is to die, once it is there."""
  table = json.loads((workdir / 'processes.json').read_text('utf-8'))
  there = [
    x['pid']
    for x in table
    if (x['role'], x['index'], x['ended_s']) == ('island', VICTIM, None)
    and x['incarnation'] is not None
  ]
  return there[-1] if there else None


def kill(
  process: subprocess.Popen, workdir: pathlib.Path, at: Sequence[float]
) -> list[int]:
  """SIGKILL for the victim at each of these global steps; when it came."""
  struck = []
  for step in at:
    while process.poll() is None:
      rows = rows_of(workdir / 'metrics' / 'syncer.jsonl')
      if rows and rows[-1]['global_step'] >= step:
        if pid := victim(workdir):
          os.kill(pid, signal.SIGKILL)
          struck.append(rows[-1]['global_step'])
          break
      time.sleep(0.2)
  return struck


def first_step_s(workdir: pathlib.Path) -> float:
  """Seconds from the start of the run to the end of an island's first step."""
  return min(
    row['t_s']
    for path in (workdir / 'metrics').glob('island_*.jsonl')
    for row in rows_of(path)
    if row['steps']
  )


def run_one(
  arm: str, seed: int, steps: int, kills: Sequence[float], *flags: str
) -> dict:
  """One run in processes of its own; returns its line."""
  began = time.monotonic()
  with tempfile.TemporaryDirectory() as folder:
    workdir = pathlib.Path(folder) / 'run'
    command = [
      sys.executable, '-m', 'diloco_jax', 'train',
      '--config=experiments/configs/resnet18_digits.py',
      f'--workdir={workdir}', f'--config.seed={seed}',
      f'--config.data.fold={seed}', f'--config.steps={steps}',
      '--config.metrics.tensorboard=False', *ARMS[arm], *flags,
    ]  # fmt: skip
    log = pathlib.Path(folder) / 'log'
    with log.open('w') as out:
      process = subprocess.Popen(
        command, cwd=study.ROOT, stdout=out, stderr=subprocess.STDOUT
      )
      struck = kill(process, workdir, [steps * x for x in kills])
      if process.wait():
        sys.exit(f'{" ".join(command)}\n{log.read_text()}')
    summary = json.loads((workdir / 'summary.json').read_text('utf-8'))
    last = rows_of(workdir / 'metrics' / 'evaluator.jsonl')[-1]
    first = first_step_s(workdir)
  deaths = [x for x in summary['faults'] if x['kind'] == 'death']
  line = {'arm': arm, 'seed': seed, 'steps': steps}
  line |= {name: summary[name] for name in KEPT}
  line['first_step_s'] = first
  line['killed_at_step'] = struck
  line['images'] = last['tokens']
  line['deaths'] = [[x['t_s'], x['back_s'], x['first_merge_s']] for x in deaths]
  line['took_s'] = round(time.monotonic() - began, 1)
  return line


def run_missing(steps: int, seeds: Sequence[int], again: bool) -> None:
  """Every run that is not there yet."""
  rows = results.read(HERE, again)
  there = {(row['arm'], row['seed'], row['steps']) for row in rows}
  todo = [
    (arm, seed) for seed in seeds for arm in ARMS
    if (arm, seed, steps) not in there
  ]  # fmt: skip
  took = [row['took_s'] / row['steps'] for row in results.read(HERE)]
  for left, (arm, seed) in zip(range(len(todo), 0, -1), todo, strict=True):
    minutes = 'no estimate before the first run'
    if took:
      minutes = f'about {left * steps * statistics.median(took) / 60:.0f} min'
    print(f'{left} runs, {minutes}', flush=True)
    kills = KILLS if arm == KILLED else ()
    line = run_one(arm, seed, steps, kills)
    took.append(line['took_s'] / steps)
    results.keep(HERE, line)
    print(
      f'{arm}, seed {seed}: {100 * line["eval_accuracy"]:.1f}% '
      f'({line["took_s"]:.0f} s)',
      flush=True,
    )


def pooled(rows: list[dict]) -> float:
  """Share of all held-out images that were told right."""
  hits = sum(round(row['eval_accuracy'] * row['images']) for row in rows)
  return hits / sum(row['images'] for row in rows)


def tables() -> str:
  """All tables, and the picture, from the raw lines."""
  rows = results.read(HERE)
  if not rows:
    return ''
  steps = statistics.mode(row['steps'] for row in rows)
  body, points = [], {}
  for arm in ARMS:
    found = [x for x in rows if (x['arm'], x['steps']) == (arm, steps)]
    if not found:
      continue
    points[arm] = [100 * x['eval_accuracy'] for x in found]
    body.append(
      (
        arm,
        len(found),
        sum(x['images'] for x in found),
        f'{100 * pooled(found):.2f}%',
        study.spread(points[arm], '.1f'),
        study.spread([x['tokens_trained'] for x in found], '.0f'),
        sum(len(x['deaths']) for x in found),
      )
    )
  plots.draw(HERE / 'results.png', {'': points}, label='accuracy, %')
  header = (
    'run', 'seeds', 'held-out images', 'pooled accuracy',
    'accuracy per seed, %', 'training images', 'kills',
  )  # fmt: skip
  return study.table(header, body)


def main() -> None:
  parser = results.parser(__doc__)
  parser.add_argument('--steps', type=int, default=STEPS, help='global steps')
  args = parser.parse_args()
  study.share_compiled()
  if args.smoke:
    line = run_one(KILLED, 0, SMOKE_STEPS, KILLS[:1], *SMOKE)
    print(json.dumps(line), flush=True)
    return
  if not args.table:
    run_missing(args.steps, args.seeds, args.again)
  print(tables())


if __name__ == '__main__':
  main()
