"""Trains one trial of the comparison of methods; `trials.py` chooses them."""

import math
import os
import sys
import time

from ml_collections import ConfigDict

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.config import method as method_lib
from diloco_jax.config import schema
from diloco_jax.data.text.token_cache import prepared
from experiments.benchmarks.gpu import corpus
from experiments.benchmarks.gpu import job
from experiments.benchmarks.gpu import models
from experiments.benchmarks.gpu import trials

ISLANDS, PERIOD, STEPS = 8, 24, 768  # 50.3 M tokens at the real size.
TRACE_ISLANDS, TRACE_SPEEDUP = 13, 60.0  # Its mean size; a step is a minute.
_ELASTIC = {
  'parallel_muon': 'parallel_elastic_muon',
  'parallel_adamw': 'parallel_elastic',
}


def _config(name: str, trial: trials.Trial) -> tuple[ConfigDict, float]:
  """Returns a trial's config, and its first learning rate."""
  is_toy = name == models.TOY
  config = models.MODELS[name].config(
    {
      'islands': ISLANDS,
      'method': trial.method,
      'seed': trial.seed,
      'steps': 8 if is_toy else STEPS,
      'sync.period': 4 if is_toy else PERIOD,
      'data.path': corpus.tokens(models.MODELS[name].vocab, is_toy=is_toy),
      'launch.runtime': 'virtual',
      'metrics.brief': True,
      'metrics.tensorboard': False,
      'metrics.final_eval_tokens': 1024 if is_toy else 1 << 20,
    }
  )
  defaults = schema.to_flat(config_lib.resolve(config))
  rates = {
    path.partition('.')[2]: defaults[path] * 2.0**trial.power
    for path in method_lib.declared_rates(trial.method)
  }
  config.method_args = rates
  if trial.pool == trials.SPOT:
    config.method = _ELASTIC.get(trial.method, trial.method)
    config.chaos = os.environ[trials.TRACE_VARIABLE]
    config.chaos_speedup = TRACE_SPEEDUP
    config.steps = math.ceil(config.steps * ISLANDS / TRACE_ISLANDS)
    config.islands = TRACE_ISLANDS
    config.sync.reconnect_s = 0.1  # A preemption is noticed within a step.
    config.checkpoint.every_s = 0.0  # A machine is lost with its disk.
  return config, next(iter(rates.values()))


def main(name: str, *words: str) -> None:
  trial = trials.Trial.parse(words)
  config, rate = _config(name, trial)
  stored = prepared.stored(config.data.path)
  assert stored is not None
  began = time.monotonic()
  summary = diloco_jax.run(None, config, 'virtual').summary
  loss = summary['eval_loss']
  job.finish(
    **trial._asdict(),
    rate=rate,
    # As text, it keeps the digits that `finish` would round away.
    eval_loss=f'{loss:.5f}',
    bits_per_byte=summary['eval_bits_per_byte'],
    tokens=summary['tokens_trained'],
    corpus=stored.fingerprint[:12],
    corpus_tokens=stored.tokens('train'),
    wall_s=time.monotonic() - began,
  )


if __name__ == '__main__':
  main(*sys.argv[1:])
