"""Times eight islands in this process against the bare step of one of them.

The rate is that of whole periods in the middle of a run, with its data, its exchange,
its merges and its logs. The bare step has the method's own inner optimizer, and for
data parallelism the batch of all workers.
"""

import itertools
import sys
import time
from unittest import mock

import jax

import diloco_jax
from diloco_jax import config as config_lib
from diloco_jax.pytrees import PyTree
from diloco_jax.runtimes.one_program.program import Program
from diloco_jax.training.train_step import TrainStep
from experiments.benchmarks.gpu import job
from experiments.benchmarks.gpu import models
from experiments.benchmarks.gpu.step import BareStep

ISLANDS = 8
# The first periods compile, and the last one ends the run.
_UNTIMED_PERIODS, _TIMED_PERIODS = 3, 3


def main(name: str, runtime: str, method: str) -> None:
  model = models.MODELS[name]
  period = 4 if name == models.TOY else 24
  config = model.config(
    {
      'islands': ISLANDS,
      'method': method,
      'steps': (_UNTIMED_PERIODS + _TIMED_PERIODS + 1) * period,
      'sync.period': period,
      'data.path': model.corpus(job.folder()),
      'launch.runtime': runtime,
    }
  )
  if runtime == 'one_program':  # Like virtual time, it then does not evaluate.
    config.metrics.eval_every_s = 0.0
    config.checkpoint.every_s = 600.0
  run = config_lib.resolve(config)
  bare = BareStep(model, run)
  owner, attribute, calls_per_step = {
    'virtual': (TrainStep, '__call__', run.island_count),
    'one_program': (Program, 'step', 1),
  }[runtime]
  first = _UNTIMED_PERIODS * period * calls_per_step
  last = first + _TIMED_PERIODS * period * calls_per_step
  original, calls = getattr(owner, attribute), itertools.count()
  times: list[float] = []

  def timed(*arguments: PyTree) -> PyTree:
    result, call = original(*arguments), next(calls)
    if call == first:
      jax.block_until_ready(result)
      job.take_turn()
      times.append(time.perf_counter())
    if call == last:
      jax.block_until_ready(result)
      tokens = _TIMED_PERIODS * period * run.island_count * bare.tokens
      tokens_per_s = tokens / (time.perf_counter() - times[0])
      patch.stop()
      job.finish(**job.beside_bare(model, tokens_per_s, bare.tokens_per_s()))
    return result

  patch = mock.patch.object(owner, attribute, timed)
  patch.start()
  diloco_jax.run(diloco_jax.make_task(config), config, runtime)
  raise RuntimeError('the run has ended before it was timed')


if __name__ == '__main__':
  main(*sys.argv[1:])
