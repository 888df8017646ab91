"""Tunes six methods on the G4dn trace, and trains the winners on two links.

  python -m experiments.studies.traces.tuned --g4dn=PATH --workdir=DIR [ARM ...]

The searches in DIR resume, and arms that results.jsonl has are not repeated.
"""

import argparse
from collections.abc import Iterator, Mapping
import csv
import functools
import json
import pathlib

from ml_collections import ConfigDict

import diloco_jax
from experiments import results
from experiments.studies.traces import run

SPEEDUP = 15.0  # A step stands for 15 seconds.
# In Mbit/s. The slow link takes four steps to carry the model in float32.
LINKS = {'fast': 0.0, 'slow': 0.333}
# The arms by their inner optimizer. The first of each group is its baseline.
GROUPS = {
  'AdamW': ('parallel_elastic', 'diloco', 'decoupled_diloco'),
  'Muon': ('parallel_elastic_muon', 'muloco', 'decoupled_muloco'),
}
PERIODS, TRIALS, REPETITIONS = 50, 12, 12
POOL = 'g4dn_repeated'  # Tells these runs from the others in results.jsonl.
# A row is a run of the search, of its winner, or of that with float32 messages.
TRIAL, FINAL, FLOAT32 = 'trial', 'final', 'float32'
_KEY = ('arm', 'seed', 'pool', 'link', 'values', 'text')
_GAP_MS = 60_000  # Between two repetitions of the trace.
_KEPT = ('wall_s', 'tokens_trained', 'tokens_merged', 'bytes_up', 'bytes_down')


def repeated(trace: pathlib.Path) -> str:
  """Returns the trace several times in a row, each time with new machines."""
  with trace.open(encoding='utf-8') as file:
    events = [(int(t), event, name) for t, event, name in csv.reader(file)]
  length = events[-1][0] - events[0][0] + _GAP_MS
  last_event = {name: event for _, event, name in events}
  end = events[0][0] + length
  ending = [(end, 'remove', k) for k, x in last_event.items() if x == 'add']
  return ''.join(
    f'{t + k * length},{event},{name}_{k}\n'
    for k in range(REPETITIONS)
    for t, event, name in [*events, *ending]
  )


def get_config(trace: pathlib.Path) -> ConfigDict:
  config = diloco_jax.config.default_config()
  config.update_from_flattened_dict(run.SETTINGS)
  config.islands, config.steps = run.MEAN_SIZE['g4dn'], 2 * run.STEPS_MAX
  period = config.sync.period * config.data.batch * config.data.sequence
  config.sync.token_budget = PERIODS * config.islands * period
  config.chaos, config.chaos_speedup = str(trace), SPEEDUP
  config.metrics.eval_every_steps = 48
  config.metrics.eval_tokens = config.metrics.final_eval_tokens
  config.metrics.brief = True
  return config


def stored(arm: str, kind: str, text: str) -> list[results.Row]:
  key = {'arm': arm, 'pool': f'{POOL}/{kind}', 'text': text}.items()
  return [x for x in results.read(run.HERE) if key <= x.items()]


def _table(path: pathlib.Path) -> list[dict[str, str]]:
  with path.open(encoding='utf-8-sig') as file:
    return [*csv.DictReader(file)]


def _keep(
  kind: str, arm: str, values: Mapping[str, float], row: results.Row
) -> None:
  short = {k.removeprefix('method_args.'): x for k, x in values.items()}
  key = {'arm': arm, 'pool': f'{POOL}/{kind}', 'text': results.text()}
  key['values'] = json.dumps(short, sort_keys=True)
  results.keep(run.HERE, key | row, key=_KEY)


def _finals(folder: pathlib.Path) -> Iterator[results.Row]:
  """Yields the runs in the `results.csv` of a search or a sweep, with their curves."""
  points = _table(folder / 'curves.csv')
  for x in _table(folder / 'results.csv'):
    if x['status'] != 'ok':
      raise RuntimeError(f'a run in {folder} has no result: {x["error"]}')
    own = x['seed'], x.get('scenario')
    curve = run.curve(
      p for p in points if (p['seed'], p.get('scenario')) == own
    )
    numbers = {k: float(x[k]) for k in ('eval_loss', *_KEPT)}
    name = {'seed': int(x['seed']), 'link': x.get('scenario', 'fast')}
    yield name | numbers | {'curve': curve}


def measure(
  arm: str, config: ConfigDict, workdir: pathlib.Path, jobs: int
) -> None:
  """Tunes one arm, and adds its runs to results.jsonl."""
  is_parallel = arm in (x[0] for x in GROUPS.values())
  messages = {'sync.upload': 'bf16', 'sync.download': 'bf16'}
  folder = workdir / arm
  winner, *_ = diloco_jax.tune(
    config,
    folder,
    arms={arm: {'method': arm} | (messages if is_parallel else {})},
    scenarios={k: {'launch.bandwidth_mbps': x} for k, x in LINKS.items()},
    trials=TRIALS,
    seeds=run.SEEDS,
    jobs=jobs,
  )
  best = winner['best']
  if is_parallel:
    plain = workdir / f'{arm}_{FLOAT32}'
    arms = {arm: {'method': arm, **best}}
    diloco_jax.sweep(config, plain, arms=arms, seeds=[1], baseline=False)
    _keep(FLOAT32, arm, best, next(_finals(plain)))
  for x in _table(folder / 'trials.csv'):
    loss = float(x['score']) if x['score'] else None
    row = {'seed': int(x['seed']), 'link': 'fast', 'eval_loss': loss}
    _keep(TRIAL, arm, {k: float(x[k]) for k in best}, row)
  for row in list(_finals(folder)):
    _keep(FINAL, arm, best, row | {'bracketed': winner['bracketed']})


def main() -> None:
  every = [arm for group in GROUPS.values() for arm in group]
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument(
    '--g4dn', required=True, type=functools.partial(run.checked_path, 'g4dn')
  )
  parser.add_argument('--workdir', required=True, type=pathlib.Path)
  parser.add_argument('--jobs', type=int, default=2)
  parser.add_argument('arms', nargs='*', default=every, help=', '.join(every))
  args = parser.parse_args()
  if unknown := [x for x in args.arms if x not in every]:
    parser.error(f'{unknown[0]} is not one of {", ".join(every)}')
  args.workdir.mkdir(parents=True, exist_ok=True)
  trace = args.workdir.absolute() / 'trace.csv'
  trace.write_text(repeated(args.g4dn), encoding='utf-8')
  for arm in args.arms:
    if len(stored(arm, FINAL, results.text())) < len(LINKS) * len(run.SEEDS):
      measure(arm, get_config(trace), args.workdir, args.jobs)


if __name__ == '__main__':
  main()
