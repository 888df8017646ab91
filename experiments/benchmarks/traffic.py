"""What each way of making fragments sends in a step, from shapes alone.

  python experiments/benchmarks/traffic.py --out=experiments/benchmarks/results/traffic.jsonl

Every fragment is sent once in H steps, one at a time and evenly spread; so the
mean is the same for all, and the largest fragment is the peak that a link must
bear.

With --real two island processes train a model of 1 M parameters for a minute.
What their contributions took at the transport, headers included, is held
against the formula.
"""

import argparse
import json
import math
import os
import pathlib
import subprocess
import sys
import tempfile

os.environ.setdefault('JAX_PLATFORMS', 'cpu')
ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

import jax  # noqa: E402
import numpy as np  # noqa: E402

from diloco_jax import algorithm as A  # noqa: E402
from diloco_jax import config as config_lib  # noqa: E402
from diloco_jax.algorithm.fragments import STRATEGIES  # noqa: E402
from diloco_jax.config import serialization  # noqa: E402
from diloco_jax.runs import assembly  # noqa: E402
from diloco_jax.telemetry.event_log.tape import read_tape  # noqa: E402

MODELS = {
  'quickstart': {},
  '12 layers of 768': {'width': 768, 'depth': 12, 'heads': 12},
}
PERIOD = 24
WAYS = (
  ('balanced', 1), *((name, count) for count in (4, 12) for name in STRATEGIES)
)  # fmt: skip


def nbytes(shapes: dict[str, jax.ShapeDtypeStruct], codec: str) -> int:
  """Of a fragment on the wire."""
  return sum(
    math.prod(shape) * np.dtype(dtype).itemsize
    for shape, dtype in A.encoded_spec(shapes, codec)
  )


def real(codec: str) -> dict:
  """Bytes of the contributions of a run, counted and by the formula."""
  with tempfile.TemporaryDirectory() as folder:
    workdir = pathlib.Path(folder) / 'run'
    subprocess.run(
      [
        sys.executable, '-m', 'diloco_jax', 'train',
        '--config=experiments/configs/quickstart.py', f'--workdir={workdir}',
        '--config.islands=2', '--config.steps=100',
        '--config.model.width=192', '--config.model.heads=6',
        f'--config.sync.upload={codec}', '--config.metrics.eval_every_s=0.0',
      ],
      cwd=ROOT, check=True, stdout=subprocess.DEVNULL,
    )  # fmt: skip
    run = serialization.load(workdir)
    summary = json.loads((workdir / 'summary.json').read_text('utf-8'))
    tape = read_tape(workdir / 'tape' / 'syncer.jsonl', events=True)
  shapes = assembly.param_shapes(assembly.make_task(run), 0)
  part = assembly.layout(run, shapes).partition
  came = [
    line['event']['message']['fragment']
    for line in tape
    if line['kind'] == 'event'
    and line['event'].get('message', {}).get('_') == 'Contribution'
  ]
  formula = sum(nbytes(part.specs(p), codec) for p in came)
  return {
    'codec': codec,
    'contributions': len(came),
    'parameters': sum(part.sizes[p] for p in came),
    'formula': formula,
    'counted': summary['bulk_up'],
    'ratio': round(summary['bulk_up'] / formula, 4),
  }


def by_shapes(codec: str) -> list[dict]:
  """Peak and mean of every way, for each model."""
  lines = []
  for model, fields in MODELS.items():
    config = config_lib.default_config()
    config.model.update(fields)
    run = config_lib.resolve(config)
    shapes = assembly.param_shapes(assembly.make_task(run), 0)
    for strategy, wanted in WAYS:
      count = min(wanted, A.fragments_max(shapes, strategy))
      part = A.partition(shapes, count, strategy)
      sizes = [nbytes(part.specs(p), codec) for p in range(count)]
      lines.append({
        'model': model, 'strategy': strategy, 'fragments': count,
        'period': PERIOD, 'codec': codec, 'peak': max(sizes),
        'mean': sum(sizes) / PERIOD,
      })  # fmt: skip
  return lines


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument('--codec', default='bf16')
  parser.add_argument('--real', action='store_true')
  parser.add_argument('--out', type=pathlib.Path)
  args = parser.parse_args()
  found = [real(args.codec)] if args.real else by_shapes(args.codec)
  lines = [json.dumps(line) for line in found]
  print('\n'.join(lines))
  if args.out is not None:
    with args.out.open('a' if args.real else 'w', encoding='utf-8') as out:
      out.writelines(line + '\n' for line in lines)


if __name__ == '__main__':
  main()
