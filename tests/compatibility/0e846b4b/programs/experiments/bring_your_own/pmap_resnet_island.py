"""A small ResNet with BatchNorm, trained with pmap on noisy stripes."""

import functools
from os import environ

from flax import jax_utils
from flax import linen as nn
import jax
import numpy as np
import optax

import diloco_jax

STEPS = 300
tx = optax.adam(optax.cosine_decay_schedule(1e-2, STEPS))


class ResNet(nn.Module):
  """Two residual blocks."""

  @nn.compact
  def __call__(self, x: jax.Array, train: bool) -> jax.Array:
    """Returns the logits."""
    norm = functools.partial(nn.BatchNorm, not train, momentum=0.9)
    conv = functools.partial(nn.Conv, 8, (3, 3), use_bias=False)
    x = nn.relu(norm()(conv()(x)))
    for _ in range(2):
      x = nn.relu(x + norm()(conv()(nn.relu(norm()(conv()(x))))))
    return nn.Dense(4)(x.mean((1, 2)))


def stripes(
  rng: np.random.Generator, *shape: int
) -> tuple[np.ndarray, np.ndarray]:
  """Returns images, and the direction of the stripes in each."""
  labels, (y, x) = rng.integers(0, 4, shape), np.mgrid[:8, :8]
  phases = np.array([x, y, x + y, x - y])[labels] + rng.uniform(
    0, 7, (*shape, 1, 1)
  )
  return rng.normal(3 + np.sin(phases), 0.8)[..., None].astype('f'), labels


def evaluate(params: optax.Params, stats: optax.Params) -> dict[str, float]:
  """Returns the held-out metrics."""
  images, labels = stripes(np.random.default_rng(1000), 2000)
  logits = ResNet().apply(
    {'params': params, 'batch_stats': stats}, images, False
  )
  losses = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
  return {
    'loss': float(losses.mean()),
    'accuracy': float((logits.argmax(-1) == labels).mean()),
  }


@functools.partial(jax.pmap, axis_name='batch', donate_argnums=(0, 1, 2))
def train_step(
  params: optax.Params,
  stats: optax.Params,
  opt: optax.OptState,
  images: jax.Array,
  labels: jax.Array,
) -> tuple[optax.Params, optax.Params, optax.OptState, jax.Array]:
  """Averages the gradients over the devices."""

  def loss_fn(params: optax.Params) -> tuple[jax.Array, optax.Params]:
    logits, new = ResNet().apply(
      {'params': params, 'batch_stats': stats},
      images,
      True,
      mutable='batch_stats',
    )
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
    return losses.mean(), new['batch_stats']

  (loss, stats), grads = jax.value_and_grad(loss_fn, has_aux=True)(params)
  updates, opt = tx.update(jax.lax.pmean(grads, 'batch'), opt)
  return optax.apply_updates(params, updates), stats, opt, loss


def main() -> None:
  """Trains, and prints the held-out metrics every 100 steps and at the end."""
  rng = np.random.default_rng(int(environ.get('SEED', '0')))
  first = ResNet().init(jax.random.key(0), stripes(rng, 1)[0], False)
  params, stats, opt = jax_utils.replicate(
    (first['params'], first['batch_stats'], tx.init(first['params']))
  )
  address, token = environ['SYNCER'], environ['TOKEN']
  island = diloco_jax.connect(address, params, token=token, extra=opt)
  step, done = 0, False
  while not done:
    params, opt = island.params, island.extra
    x, y = stripes(rng, jax.local_device_count(), 32)
    params, stats, opt, loss = train_step(params, stats, opt, x, y)
    params = island.step(params, tokens=y.size, extra=opt, state=stats)
    step += 1
    done = island.should_stop
    if done or step % 100 == 0:
      metrics = evaluate(
        *jax.tree.map(lambda x: np.mean(np.array(x), 0), (params, stats))
      )
      island.report(**metrics)
      print(f'step {step}, training loss {loss.mean():.3f}, held out {metrics}')


if __name__ == '__main__':
  main()
