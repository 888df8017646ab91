"""Trains with several learning rates, to fit and to check the default ones.

  python -m experiments.studies.rates.run fit check pretrained

`--table` only prints the results. Runs that have a line are not repeated.
"""

import argparse
from collections.abc import Iterator
import itertools
import pathlib
from pydoc_data.topics import topics
import tempfile
from typing import NamedTuple

from ml_collections import ConfigDict

import diloco_jax
from experiments import results

HERE = pathlib.Path(__file__).parent
MODEL = 'hf:HuggingFaceTB/SmolLM2-135M'
SEQUENCE = 64
# The width, the tokens of an island's step, and the rates that are tried.
FIT = (
  (128, 128, (0.0005, 0.001, 0.002, 0.004)),
  (128, 512, (0.001, 0.002, 0.004, 0.008)),
  (256, 128, (0.00025, 0.0005, 0.001, 0.002)),
  (256, 512, (0.0005, 0.001, 0.002, 0.004)),
  (128, 2048, (0.002, 0.004, 0.008)),
  (512, 128, (0.000125, 0.00025, 0.0005)),
)
CHECKED = (192, 256), (384, 256)


class Case(NamedTuple):
  """A run without its learning rate. Without a width, it fine-tunes MODEL."""

  arm: str  # A method, or `config`, `lora` or `muon`.
  width: int = 0
  tokens: int = 128


def config_of(case: Case, folder: pathlib.Path) -> ConfigDict:
  config = diloco_jax.config.default_config()
  config.data.sequence, config.data.batch = SEQUENCE, case.tokens // SEQUENCE
  config.metrics.eval_every_s = config.checkpoint.every_s = 0.0
  if case.arm in diloco_jax.methods.METHODS:
    config.method = case.arm
  if case.width:
    config.islands, config.steps = 2, 240
    config.model.width, config.model.depth = case.width, 2
    config.model.heads = case.width // 64
    config.metrics.final_eval_tokens = 32768
    return config
  (text := folder / 'english.txt').write_text(''.join(topics.values()), 'utf-8')
  config.init_from, config.data.path = MODEL, str(text)
  config.islands, config.steps = 1, 24
  config.metrics.final_eval_tokens = 2048
  if case.arm == 'lora':
    config.lora.rank = 8
  if case.arm == 'muon':
    config.inner.optimizer = 'muon'
  return config


def default_rate(case: Case) -> float:
  with tempfile.TemporaryDirectory() as folder:
    run = diloco_jax.config.resolve(config_of(case, pathlib.Path(folder)))
  if run.method:
    return float(run.method_args['lr'])
  return float(run.inner.muon_lr if case.arm == 'muon' else run.inner.lr)


def train(case: Case, rate: float) -> results.Row:
  with tempfile.TemporaryDirectory() as folder:
    config = config_of(case, pathlib.Path(folder))
    if config.method:
      config.method_args = {'lr': rate}
    else:
      config.inner['muon_lr' if case.arm == 'muon' else 'lr'] = rate
    runtime = 'virtual' if case.width else 'one_program'
    summary = diloco_jax.run(diloco_jax.make_task, config, runtime).summary
  return case._asdict() | {'lr': rate, 'eval_loss': summary['eval_loss']}


def runs_of(part: str) -> Iterator[tuple[Case, float]]:
  if part == 'fit':
    for width, tokens, rates in FIT:
      yield from ((Case('decoupled_diloco', width, tokens), x) for x in rates)
    return
  cases = [Case('config'), Case('lora')]
  if part == 'check':
    arms = 'config', 'decoupled_diloco', 'parallel_adamw'
    cases = [Case(arm, *size) for size in CHECKED for arm in arms]
  for case in cases:
    rate = default_rate(case)
    yield from ((case, float(f'{rate * x:.3g}')) for x in (1 / 3, 1, 3))


def main() -> None:
  parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
  parser.add_argument(
    'parts', nargs='+', choices=('fit', 'check', 'pretrained')
  )
  parser.add_argument('--table', action='store_true', help='Trains nothing.')
  args = parser.parse_args()
  key = *Case._fields, 'lr'
  for case, rate in itertools.chain(*map(runs_of, args.parts)):
    done = {tuple(x[k] for k in key): x for x in results.read(HERE)}
    row = done.get((*case, rate))
    if row is None and not args.table:
      results.keep(HERE, row := train(case, rate), key)
    if row is not None:
      print(*case, rate, f'{row["eval_loss"]:.3f}', flush=True)


if __name__ == '__main__':
  main()
