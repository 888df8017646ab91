"""Digits by a small network in Flax linen, trained in a plain Optax loop."""

from os import environ

import diloco_jax
import flax.linen as nn
import jax
import numpy as np
import optax
from sklearn import datasets

STEPS = 400
ROWS = 32
HELD_OUT = 297


class Network(nn.Module):
  @nn.compact
  def __call__(self, x):
    x = nn.relu(nn.Dense(64)(x))
    return nn.Dense(10)(x)


def load():
  images, labels = datasets.load_digits(return_X_y=True)
  return (images / 16).astype(np.float32), labels.astype(np.int32)


def batches(seed):
  images, labels = load()
  rng = np.random.default_rng(seed)
  while True:
    rows = rng.integers(0, len(images) - HELD_OUT, ROWS)
    yield images[rows], labels[rows]


def loss_fn(params, images, labels):
  logits = Network().apply(params, images)
  losses = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
  return losses.mean(), (logits.argmax(-1) == labels).mean()


tx = optax.adamw(1e-3)


@jax.jit
def train_step(params, opt_state, images, labels):
  grad_fn = jax.value_and_grad(loss_fn, has_aux=True)
  (loss, _), grads = grad_fn(params, images, labels)
  updates, opt_state = tx.update(grads, opt_state, params)
  return optax.apply_updates(params, updates), opt_state, loss


def train(seed):
  params = Network().init(jax.random.key(0), np.zeros((1, 64)))
  island = diloco_jax.connect(environ['SYNCER'], params, token=environ['TOKEN'])
  params = island.params
  opt_state = tx.init(params)
  for step, (x, y) in enumerate(batches(seed)):
    if island.should_stop:
      break
    params, opt_state, loss = train_step(params, opt_state, x, y)
    params = island.step(params, tokens=len(x), loss=loss)
    if step % 100 == 0:
      print(f'step {step}, loss {loss:.3f}')
  return params


if __name__ == '__main__':
  trained = train(int(environ.get('SEED', '0')))
  images, labels = load()
  _, accuracy = loss_fn(trained, images[-HELD_OUT:], labels[-HELD_OUT:])
  print(f'held-out accuracy {accuracy:.3f}')
