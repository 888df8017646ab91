# %% 2
STEPS = 320  # For each of the four islands.
TRIALS = 16  # For each method.
SEEDS = [1, 2, 3]
# %% 3
import argparse
import pathlib

from flax import nnx
from IPython import display
import numpy as np
import optax

import diloco_jax
from diloco_jax import methods
from diloco_jax.data import samples, sources
# %% 4
CONTEXT = 8


class Predictor(nnx.Module):
  def __init__(self, rngs):
    self.embed = nnx.Embed(128, 16, rngs=rngs)
    self.hidden = nnx.Linear(CONTEXT * 16, 64, rngs=rngs)
    self.head = nnx.Linear(64, 128, rngs=rngs)

  def __call__(self, context):
    x = self.embed(context).reshape(len(context), -1)
    return self.head(nnx.gelu(self.hidden(x)))


def loss(model, batch):
  logits = model(batch['context'])
  return optax.softmax_cross_entropy_with_integer_labels(logits, batch['next']).mean()


def rows_of(files, count):
  text = np.frombuffer(b''.join(x.read_bytes() for x in files), np.uint8) % 128
  starts = np.random.default_rng(0).integers(len(text) - CONTEXT, size=count)
  rows = np.int32(text[starts[:, None] + np.arange(CONTEXT + 1)])
  return {'context': rows[:, :-1], 'next': rows[:, -1]}


files = sorted(pathlib.Path(argparse.__file__).parent.glob('[a-z]*.py'))
training = sources.Arrays(**rows_of(files[::2], 200_000))
held_out = rows_of(files[1::2], 8192)
# %% 5
def make_task(config):
  def batches(split, lease):
    if split == 'train':
      return samples.Batches(training, config.data.batch, lease, config.seed)
    return iter([held_out])

  return diloco_jax.tasks.NnxTask(Predictor, loss, batches)


config = diloco_jax.config.default_config()
config.islands, config.steps = 4, STEPS
config.data.batch, config.sync.period = 32, 8
config.metrics.brief = True
# %% 6
def scale_by_staleness():
  def update(updates, state, params=None, *, contributions, **extra):
    factor = (1.0 + contributions.staleness.max()) ** -0.5
    return optax.tree.scale(factor, updates), state

  return optax.GradientTransformationExtraArgs(lambda params: (), update)


def damped(setup, lr=0.01, outer_lr=1.0):
  outer = optax.chain(scale_by_staleness(), optax.sgd(outer_lr))
  return methods.GALLERY['fedbuff'](setup, lr)._replace(outer=outer)
# %% 7
arms = {
  'Data parallelism': {'method': 'parallel_adamw'},
  'FedBuff': {'method': 'fedbuff'},
  'Damped (ours)': {'method': damped},
}
scenarios = {'straggler': {'launch.unequal': '3.launch.speed=0.25'}}
folder = pathlib.Path('runs/paper')
rows = diloco_jax.tune(config, folder, task=make_task, arms=arms, scenarios=scenarios, trials=TRIALS, seeds=SEEDS)
# %% 8
display.display(display.Markdown((folder / 'table.md').read_text('utf-8')))
display.display(display.Image(folder / 'loss_by_time.png', width=640))
# %% 9
for row in rows:
  print(f"{row['arm']}: {row['best']}, bracketed: {row['bracketed']}")
display.display(display.Image(folder / 'tuning.png'))
