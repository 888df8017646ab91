"""Trains a model in bfloat16 and in FP8, and compares the held-out losses.

Both runs start from the same parameters, read the same batches of real text, and are
evaluated in float32.
"""

import itertools
import sys

from diloco_jax import config as config_lib
from diloco_jax.data import samples
from diloco_jax.runs import assembly
from diloco_jax.runs.corpus import preparation
from experiments.benchmarks.gpu import corpus
from experiments.benchmarks.gpu import job
from experiments.benchmarks.gpu import models

STEPS, ROWS, _HELD_OUT_BATCHES = 300, 8, 16
_TOY_STEPS = 8
_VOCAB = 32_768  # That of the recipe, whose token folder is shared.


class Training:
  """A short run of one precision, whose step is compiled."""

  def __init__(self, name: str, *, fp8: bool) -> None:
    is_toy = name == models.TOY
    model = models.MODELS[name]._replace(rows=ROWS)
    if not is_toy:
      model = model._replace(vocab=_VOCAB)
    self.steps = _TOY_STEPS if is_toy else STEPS
    config = model.config(
      {
        'islands': 1,
        'steps': self.steps,
        'data.path': corpus.tokens(model.vocab, is_toy=is_toy),
        'inner.fp8': fp8,
        'inner.warmup_steps': self.steps // 4,
        'inner.min_lr_ratio': 0.0,
      }
    )
    run = config_lib.resolve(config)
    self._task = assembly.make_task(run)
    self._task.prepare()
    self._trainer = assembly.make_trainer(run, self._task)
    self._trainer.compile(preparation.blank_batch(self._task))

  def held_out_loss(self) -> float:
    params = self._trainer.init()
    batches = self._task.batches('train', samples.Lease(0, 1, 0, -1))
    for batch in itertools.islice(batches, self.steps):
      params, _ = self._trainer.step(params, batch)
    held_out = self._task.batches('test', None)
    metrics = self._trainer.evaluate(
      params, itertools.islice(held_out, _HELD_OUT_BATCHES)
    )
    self._trainer.state = self._trainer.train_step.blank  # This frees the GPU.
    return metrics['loss']


def main(name: str) -> None:
  in_bf16 = Training(name, fp8=False)
  in_fp8 = Training(name, fp8=True)
  job.take_turn()
  bf16_loss = in_bf16.held_out_loss()
  fp8_loss = in_fp8.held_out_loss()
  job.finish(
    bf16_loss=f'{bf16_loss:.5f}',
    fp8_loss=f'{fp8_loss:.5f}',
    relative_difference=fp8_loss / bf16_loss - 1,
    tokens=in_fp8.steps * ROWS * models.MODELS[name].length,
  )


if __name__ == '__main__':
  main(*sys.argv[1:])
