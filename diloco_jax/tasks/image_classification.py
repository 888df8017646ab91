"""Images to classes, by a residual network."""

from collections.abc import Iterator
import copy
import hashlib
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from diloco_jax.data import images
from diloco_jax.data import samples
from diloco_jax.data.text import corpus
from diloco_jax.models import resnet
from diloco_jax.tasks.flax_module import FlaxModule


class ImageClassificationTask:
  """A ResNet; its running statistics are state, which is never merged."""

  def __init__(
    self, model: resnet.ResNetOptions, data: images.ImageOptions, seed: int
  ):
    """Nothing is read before the first batch is asked for."""
    self.model = model
    self.data = data
    self._seed = seed
    self._module = FlaxModule(lambda rngs: resnet.ResNet(model, rngs))

  def init(self, key: jax.Array) -> tuple[Any, Any]:
    """Parameters and running statistics, as nested dicts of f32 arrays."""
    return self._module.init(key)

  def loss(
    self, params: Any, state: Any, batch: Any, key: jax.Array, train: bool
  ) -> tuple[jax.Array, tuple[Any, dict[str, jax.Array]]]:
    """Mean cross-entropy in nats an image, of those in the batch's mask."""
    del key
    module = self._module.merged(params, state)
    pixels = batch['image'].astype(params['stem']['kernel'].dtype)
    logits = module(pixels, train)
    labels, mask = batch['label'], batch['mask']
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
    hits = (jnp.argmax(logits, axis=-1) == labels).astype(jnp.float32)
    metrics = {'accuracy': jnp.mean(hits, where=mask)}
    if train:
      state = self._module.statistics(module)
    return jnp.mean(losses, where=mask), (state, metrics)

  def batches(
    self, split: str, lease: samples.Lease | None
  ) -> Iterator[dict[str, np.ndarray]]:
    """Batches of a lease for training; the held-out images once."""
    if split == corpus.TEST:
      return images.held_out(self.data)
    assert lease is not None
    return images.training(self.data, lease, self._seed)

  @property
  def order_seed(self) -> int:
    """The seed of the order of its training rows."""
    return self._seed

  def fingerprint(self) -> str:
    """Returns a hash of the training images and their labels."""
    train, _ = images.load(self.data.path, self.data.fold)
    return hashlib.sha256(
      train.pixels.tobytes() + train.labels.tobytes()
    ).hexdigest()

  def describe_data(self) -> samples.Description:
    """Returns the key and the number of training rows; see `base.Task`."""
    train, _ = images.load(self.data.path, self.data.fold)
    return samples.Description(self.fingerprint(), len(train.labels))

  def with_shuffle(self, shuffle: int) -> 'ImageClassificationTask':
    """Returns the task with another order of its training images."""
    task = copy.copy(self)
    task._seed = samples.reseeded(self._seed, shuffle)
    return task

  def batch_tokens(self, batch: Any) -> int:
    """Images."""
    return int(np.sum(batch['mask']))

  def sharding_rules(self) -> dict[str, tuple[str | None, ...]]:
    """Parameter path -> mesh axis of each dimension."""
    return {
      r'stem/kernel$': (None, None, None, 'tensor'),
      r'(first|second|skip)/kernel$': (None, None, 'fsdp', 'tensor'),
      r'head/kernel$': ('fsdp', None),
    }
