"""Trains the published method beside stragglers, with both values of `sync.pace`.

  python -m experiments.studies.pace.run [virtual] [processes] [non_iid]

It trains the named parts, and prints the table of README.md. The part `non_iid` needs
the extra `vision`.
"""

from collections.abc import Iterator, Sequence
import itertools
import json
import pathlib
import statistics
import subprocess
import sys
import tempfile

import diloco_jax
from diloco_jax.telemetry.analysis.comparison import spread
from experiments import results

HERE = pathlib.Path(__file__).parent
PACES, SEEDS = ('quorum', 'majority'), (1, 2, 3)
RUNTIMES = 'virtual', 'processes'
# Three layers have enough tensors for a round at every step.
_TWO_ISLANDS = (
  'method=decoupled_diloco', 'islands=2', 'steps=192', 'model.width=16',
  'model.depth=3', 'data.sequence=16', 'data.batch=2', 'launch.step_floor_ms=100',
  'launch.unequal=1.launch.speed=0.25', 'metrics.eval_every_s=0',
  'metrics.final_eval_tokens=1024',
)  # fmt: skip


def _keep(part: str, pace: str, seed: int, summary: results.Row) -> None:
  """The first half of the islands are the fast ones."""
  islands = summary['contributions']
  fast, slow = islands[: len(islands) // 2], islands[len(islands) // 2 :]
  row = {'arm': part, 'pace': pace, 'seed': seed}
  row |= {x: summary[x] for x in ('eval_loss', 'eval_accuracy', 'wall_s')}
  row['fast_period'] = statistics.fmean(x['effective_h'] for x in fast)
  row['slow_share'] = sum(x['token_share'] for x in slow)
  results.keep(HERE, row, key=('arm', 'pace', 'seed'))


def two_islands(runtime: str, pace: str) -> None:
  flags = *_TWO_ISLANDS, f'launch.runtime={runtime}', f'sync.pace={pace}'
  with tempfile.TemporaryDirectory() as folder:
    words = 'train', '--config=quickstart', f'--workdir={folder}'
    words += tuple(f'--config.{x}' for x in flags)
    subprocess.run([sys.executable, '-m', 'diloco_jax', *words], check=True)
    text = pathlib.Path(folder, 'summary.json').read_text('utf-8')
  _keep(runtime, pace, 0, json.loads(text))


def non_iid(pace: str, seed: int) -> None:
  from experiments.bring_your_own import federated  # It needs scikit-learn.

  config = diloco_jax.config.default_config()
  config.update_from_flattened_dict({
    'method': 'decoupled_diloco', 'method_overrides': 'sync.pace',
    'sync.pace': pace, 'seed': seed, 'islands': federated.CLIENTS, 'steps': 240,
    'data.batch': 8, 'sync.period': 8,
    'launch.unequal': ','.join(f'{k}.launch.speed=0.25' for k in range(4, 8)),
  })  # fmt: skip
  config.task_args = federated.get_config().task_args
  found = diloco_jax.run(federated.make_task, config, 'virtual')
  _keep('non_iid', pace, seed, found.summary)


def rows() -> Iterator[str]:
  for part, pace in itertools.product((*RUNTIMES, 'non_iid'), PACES):
    own = [
      x for x in results.read(HERE) if (x['arm'], x['pace']) == (part, pace)
    ]
    forms = {'fast_period': '.1f', 'slow_share': '.1%'}
    if part == 'non_iid':
      forms |= {'eval_loss': '.3f', 'eval_accuracy': '.1%'}
    cells = [spread([x[k] for x in own], form) for k, form in forms.items()]
    cells += [''] * (4 - len(cells))
    yield f'| `{part}` | `{pace}` | {" | ".join(cells)} |'


def main(parts: Sequence[str]) -> int:
  if unknown := set(parts) - {*RUNTIMES, 'non_iid'}:
    print(f'{min(unknown)} is not a part\n{__doc__}', file=sys.stderr)
    return 2
  for part, pace in itertools.product(parts, PACES):
    if part in RUNTIMES:
      two_islands(part, pace)
    for seed in () if part in RUNTIMES else SEEDS:
      non_iid(pace, seed)
  print(*rows(), sep='\n')
  return 0


if __name__ == '__main__':
  sys.exit(main(sys.argv[1:]))
