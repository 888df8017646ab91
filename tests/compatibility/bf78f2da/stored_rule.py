"""The island rule of the stored runs. Its state has a count and a residual."""

import jax.numpy as jnp
import optax

from diloco_jax import algorithm


def init(params):
  return {'merges': jnp.int32(0), 'kept': optax.tree.zeros_like(params)}


def send(delta, state):
  return optax.tree.scale(0.5, optax.tree.add(delta, state['kept']))


def receive(local, merge, state):
  kept = optax.tree.sub(optax.tree.add(merge.delta, state['kept']), merge.sent)
  return merge.new, {'merges': state['merges'] + 1, 'kept': kept}


def make(config):
  return algorithm.IslandRule(init, send, receive)
