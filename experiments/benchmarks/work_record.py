"""Prints what it costs to record a run's work, and to verify it.

python -m experiments.benchmarks.work_record

It traces an NNX model of 1.2 B parameters without allocating it, and then repeats a
finished `tune` of small runs.
"""

from collections.abc import Callable, Iterator
import itertools
import os
import pathlib
import tempfile
import time

from flax import nnx
import jax
import numpy as np
import optax

import diloco_jax
from diloco_jax.data.feed import Feed
from diloco_jax.data.samples import Lease
from diloco_jax.protocol.messages import SampleRange
from diloco_jax.runs.corpus.positions import Position
from diloco_jax.runs.corpus.reader import Reader
from diloco_jax.runs.identity import verification
from diloco_jax.runs.identity.opening import Opening
from diloco_jax.runs.identity.record import Stream
from diloco_jax.runs.identity.streams import Streams
from diloco_jax.runs.identity.work import Work
from diloco_jax.tasks import NnxTask

_LAYERS, _WIDTH, _VOCAB = 48, 1408, 32_000
_BATCH = 256, 2049  # Half a million tokens.
_BATCHES = 1000


class _Layer(nnx.Module):
  def __init__(self, rngs: nnx.Rngs) -> None:
    self.norm = nnx.LayerNorm(_WIDTH, rngs=rngs)
    self.attention = nnx.MultiHeadAttention(11, _WIDTH, decode=False, rngs=rngs)
    self.up = nnx.Linear(_WIDTH, 4 * _WIDTH, rngs=rngs)
    self.down = nnx.Linear(4 * _WIDTH, _WIDTH, rngs=rngs)

  def __call__(self, x: jax.Array) -> jax.Array:
    x += self.attention(self.norm(x))
    return x + self.down(nnx.gelu(self.up(self.norm(x))))


class _Model(nnx.Module):
  def __init__(self, rngs: nnx.Rngs) -> None:
    self.embed = nnx.Embed(_VOCAB, _WIDTH, rngs=rngs)
    self.layers = nnx.Sequential(*(_Layer(rngs) for _ in range(_LAYERS)))


def _loss(model: _Model, tokens: jax.Array) -> jax.Array:
  logits = model.embed.attend(model.layers(model.embed(tokens[:, :-1])))
  losses = optax.softmax_cross_entropy_with_integer_labels(
    logits, tokens[:, 1:]
  )
  mean: jax.Array = losses.mean()
  return mean


def _batches(split: str, lease: Lease | None) -> Iterator[np.ndarray]:
  numbers = itertools.count() if split == 'train' else range(2)
  return (np.full(_BATCH, k, np.int32) for k in numbers)


def _seconds(work: Callable[[], object]) -> float:
  began = time.process_time()
  work()
  return time.process_time() - began


def _large(folder: pathlib.Path) -> None:
  task = NnxTask(_Model, _loss, _batches)
  config = diloco_jax.config.default_config()
  config.islands = 1
  run = diloco_jax.config.resolve(config)
  params, _ = jax.eval_shape(task.init, jax.random.key(0))
  print(f'{optax.tree.size(params) / 1e9:.2f} B parameters')
  position = Position(SampleRange(0, 1, 0, -1))

  def record() -> None:
    Opening(Work(run, task)).write(folder, None)
    streams = Streams(folder, rolls_back=True)
    streams.begin(0, task, np.zeros(_BATCH, np.int32))

  def read(streams: Streams | None) -> None:
    feed = Feed(Reader(task).open(position))
    if streams:
      streams.watch(feed, run, task, Stream(0, position, ''))
    for _ in range(_BATCHES):
      next(feed)

  def verify() -> None:
    jax.clear_caches()
    assert (
      verification.compare(Work(run, task), folder) == verification.Verdict()
    )

  print(f'recording the programs: {_seconds(record):.1f} CPU seconds')
  streams = Streams(folder)
  added_s = _seconds(lambda: read(streams)) - _seconds(lambda: read(None))
  streams.save()
  print(f'the digest of a batch: {1000 * added_s / _BATCHES:.2f} ms')
  print(
    f'verifying, with {_BATCHES} batches: {_seconds(verify):.1f} CPU seconds'
  )


def _small(folder: pathlib.Path) -> None:
  config = diloco_jax.config.default_config()
  config.task = 'experiments.benchmarks.repeated_sweep:Perceptron'
  config.islands, config.steps, config.data.batch = 4, 96, 8
  arms = {x: {'method': x} for x in ('diloco', 'parallel_adamw')}

  def tune() -> None:
    diloco_jax.tune(config, folder, arms=arms, trials=8, seeds=[1, 2, 3])

  first, again = _seconds(tune), _seconds(tune)
  count = len(list(folder.glob('runs/*')))
  print(
    f'tune, {count} runs: {first:.1f} CPU seconds, and {again:.1f} when repeated'
  )


def main() -> None:
  for measure in _large, _small:
    with tempfile.TemporaryDirectory() as folder:
      os.environ['XDG_CACHE_HOME'] = (
        f'{folder}/home'  # Nothing is compiled yet.
      )
      measure(pathlib.Path(folder))


if __name__ == '__main__':
  main()
